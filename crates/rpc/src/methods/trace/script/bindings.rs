//! The JavaScript objects of geth's tracer API, which read a shared [`View`].

use super::{
    node_connection::{Node, PipeError},
    view::View,
};
use crate::methods::trace::{instruction::opcode_name, live_state::LiveState};
use alloy_primitives::{Address, B256, Bytes, U256};
use revm::{
    bytecode::opcode::{PUSH0, PUSH32},
    database::CacheDB,
    state::AccountInfo,
};
use rquickjs::{
    BigInt, Coerced, Ctx, Error, Exception, Function, IntoJs, Object, Result, TypedArray, Value,
    function::Rest,
};
use std::{cell::RefCell, fmt::Display, rc::Rc, str::FromStr};

/// The script that defines the global functions and `db`.
const BUILTINS: &str = include_str!("builtins.js");

/// The objects that callbacks receive. Each is created once and shows the view's current data.
pub(super) struct Bindings<'js> {
    pub(super) log: Object<'js>,
    pub(super) db: Object<'js>,
    pub(super) frame: Object<'js>,
    pub(super) frame_result: Object<'js>,
}

/// A value that is passed to a JavaScript tracer.
pub(super) enum Output {
    Undefined,
    Bool(bool),
    Number(u64),
    BigInt(U256),
    Text(String),
    Bytes(Vec<u8>),
}

/// A Rust function that a JavaScript tracer can call. All have one type, so that the engine's glue
/// code is instantiated once.
type Method = fn(&Call<'_, '_>) -> Result<Output>;

/// The arguments and the context of a script's call to a [`Method`].
///
/// Converting an argument can run the script, which can call another method. Methods therefore
/// convert their arguments before they borrow the view.
struct Call<'a, 'js> {
    ctx: &'a Ctx<'js>,
    arguments: &'a [Value<'js>],
    view: &'a RefCell<View>,
}

const LOG: &[(&str, Method)] = &[
    ("getPC", |call| call.read(|view| view.step.pc.into())),
    ("getError", |call| call.read(|view| view.step.error.clone().into())),
    ("getGas", |call| call.read(|view| Output::Number(view.step.gas))),
    ("getCost", |call| call.read(|view| Output::Number(view.step.cost))),
    ("getDepth", |call| call.read(|view| view.step.depth.into())),
    ("getRefund", |call| call.read(|view| Output::Number(view.step.refund))),
];

const OP: &[(&str, Method)] = &[
    ("toNumber", |call| call.read(|view| Output::Number(view.step.op.into()))),
    ("toString", |call| call.read(|view| Output::Text(opcode_name(view.step.op).into()))),
    ("isPush", |call| call.read(|view| Output::Bool((PUSH0..=PUSH32).contains(&view.step.op)))),
];

const MEMORY: &[(&str, Method)] = &[
    ("slice", |call| call.memory(call.memory_index(0, "start")?, call.memory_index(1, "end")?)),
    ("getUint", |call| {
        let offset = call.memory_index(0, "offset")?;
        let available = call.view.borrow().step.memory.len();
        if offset.saturating_add(32) > available {
            return Err(call.error(format!("tracer accessed out of bound memory: available {available}, offset {offset}, size 32")));
        }
        call.memory(offset, offset + 32)
    }),
    ("length", |call| call.read(|view| view.step.memory.len().into())),
];

const STACK: &[(&str, Method)] = &[
    ("length", |call| call.read(|view| view.step.stack.len().into())),
    ("peek", |call| call.peek(call.number(0)?)),
];

const CONTRACT: &[(&str, Method)] = &[
    ("getCaller", |call| call.read(|view| Output::bytes(view.step.caller))),
    ("getAddress", |call| call.read(|view| Output::bytes(view.step.address))),
    ("getValue", |call| call.read(|view| Output::BigInt(view.step.value))),
    ("getInput", |call| call.read(|view| Output::bytes(&view.step.input))),
];

const FRAME: &[(&str, Method)] = &[
    ("getFrom", |call| call.read(|view| Output::bytes(view.frame.from))),
    ("getTo", |call| call.read(|view| Output::bytes(view.frame.to))),
    ("getValue", |call| {
        call.read(|view| view.frame.value.map_or(Output::Undefined, Output::BigInt))
    }),
    ("getInput", |call| call.read(|view| Output::bytes(&view.frame.input))),
    ("getGas", |call| call.read(|view| Output::Number(view.frame.gas))),
    ("getType", |call| call.read(|view| Output::Text(view.frame.kind.to_owned()))),
];

const FRAME_RESULT: &[(&str, Method)] = &[
    ("getGasUsed", |call| call.read(|view| Output::Number(view.frame_result.gas_used))),
    ("getOutput", |call| call.read(|view| Output::bytes(&view.frame_result.output))),
    ("getError", |call| {
        call.read(|view| view.frame_result.error.as_ref().map(|error| error.message.clone()).into())
    }),
];

/// The functions that [`BUILTINS`] wraps.
const NATIVE: &[(&str, Method)] = &[
    ("exists", |call| Ok(Output::Bool(call.account()?.is_some()))),
    ("getBalance", |call| Ok(Output::BigInt(call.account()?.unwrap_or_default().balance))),
    ("getNonce", |call| Ok(Output::Number(call.account()?.unwrap_or_default().nonce))),
    ("getCode", |call| {
        let address = call.parse(0)?;
        call.state(|state| state.code(address)).map(Output::bytes)
    }),
    ("getState", |call| call.storage().map(|value| Output::bytes(B256::from(value)))),
    ("isPrecompiled", |call| {
        let address: Address = call.parse(0)?;
        call.read(|view| Output::Bool(view.precompiles.contains(&address)))
    }),
    ("toContract", |call| {
        Ok(Output::bytes(call.parse::<Address>(0)?.create(call.number(1)? as u64)))
    }),
    ("toContract2", |call| {
        let salt = call.parse::<B256>(1)?;
        let code = call.parse::<Bytes>(2)?;
        Ok(Output::bytes(call.parse::<Address>(0)?.create2_from_code(salt, code)))
    }),
];

impl<'js> Bindings<'js> {
    /// Creates the objects and defines the global functions.
    pub(super) fn new(ctx: &Ctx<'js>, view: &Rc<RefCell<View>>) -> Result<Self> {
        let object = |methods: &[(&str, Method)]| -> Result<Object<'js>> {
            let object = Object::new(ctx.clone())?;
            for &(name, method) in methods {
                let view = Rc::clone(view);
                let function = move |ctx: Ctx<'js>, arguments: Rest<Value<'js>>| {
                    method(&Call { ctx: &ctx, arguments: &arguments.0, view: &view })
                };
                object.set(name, Function::new(ctx.clone(), function)?)?;
            }
            Ok(object)
        };
        let log = object(LOG)?;
        for (name, methods) in
            [("op", OP), ("memory", MEMORY), ("stack", STACK), ("contract", CONTRACT)]
        {
            log.set(name, object(methods)?)?;
        }
        let db = ctx.eval::<Function<'js>, _>(BUILTINS)?.call((object(NATIVE)?,))?;
        Ok(Self { log, db, frame: object(FRAME)?, frame_result: object(FRAME_RESULT)? })
    }
}

impl Output {
    pub(super) fn bytes(bytes: impl AsRef<[u8]>) -> Self {
        Self::Bytes(bytes.as_ref().to_vec())
    }
}

impl From<usize> for Output {
    fn from(number: usize) -> Self {
        Self::Number(number as u64)
    }
}

impl From<Option<String>> for Output {
    fn from(text: Option<String>) -> Self {
        text.map_or(Self::Undefined, Self::Text)
    }
}

impl<'js> IntoJs<'js> for Output {
    fn into_js(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
        match self {
            Self::Undefined => Ok(Value::new_undefined(ctx.clone())),
            Self::Bool(value) => value.into_js(ctx),
            Self::Number(value) => Ok(Value::new_number(ctx.clone(), value as f64)),
            Self::BigInt(value) => match u64::try_from(value) {
                Ok(small) => BigInt::from_u64(ctx.clone(), small)?.into_js(ctx),
                // The engine's C interface creates integers of at most 64 bits.
                Err(_) => {
                    ctx.globals().get::<_, Function<'js>>("BigInt")?.call((format!("{value:#x}"),))
                }
            },
            Self::Text(text) => text.into_js(ctx),
            Self::Bytes(bytes) => TypedArray::<u8>::new_copy(ctx.clone(), bytes)?.into_js(ctx),
        }
    }
}

impl Call<'_, '_> {
    fn read(&self, read: impl FnOnce(&View) -> Output) -> Result<Output> {
        Ok(read(&self.view.borrow()))
    }

    fn peek(&self, depth: f64) -> Result<Output> {
        let step = &self.view.borrow().step;
        let item = if depth >= 0.0 { step.peek(depth as usize) } else { None };
        item.map(Output::BigInt).ok_or_else(|| {
            let size = step.stack.len();
            self.error(format!("tracer accessed out of bound stack: size {size}, index {depth}"))
        })
    }

    fn memory(&self, start: usize, end: usize) -> Result<Output> {
        if start == end {
            return Ok(Output::Bytes(Vec::new()));
        }
        if start > end {
            return Err(self
                .error(format!("tracer accessed out of bound memory: offset {start}, end {end}")));
        }
        let memory = &self.view.borrow().step.memory;
        memory.read(start..end).map(Output::Bytes).ok_or_else(|| {
            self.error(format!(
                "reached limit for padding memory slice: {}",
                end.saturating_sub(memory.len())
            ))
        })
    }

    /// Reads the current state, which only a callback may do.
    fn state<T>(
        &self,
        read: impl FnOnce(&mut LiveState<'_, CacheDB<Node>>) -> std::result::Result<T, PipeError>,
    ) -> Result<T> {
        let value = {
            let View { accounts, database, .. } = &mut *self.view.borrow_mut();
            accounts.as_ref().map(|loaded| read(&mut LiveState { loaded, database }))
        };
        value
            .ok_or_else(|| self.error("tracer accessed db outside of a callback"))?
            .map_err(|error| self.error(error))
    }

    /// Returns the account that the first argument names, as it was before the current instruction.
    fn account(&self) -> Result<Option<AccountInfo>> {
        let address: Address = self.parse(0)?;
        let overwritten = self
            .view
            .borrow()
            .step
            .overwritten_accounts
            .iter()
            .find(|(key, _)| *key == address)
            .cloned();
        overwritten.map_or_else(|| self.state(|state| state.account(address)), |(_, info)| Ok(info))
    }

    /// Returns the slot that the arguments name, as it was before the current instruction.
    fn storage(&self) -> Result<U256> {
        let address: Address = self.parse(0)?;
        let slot: U256 = self.parse::<B256>(1)?.into();
        let overwritten =
            self.view.borrow().step.overwritten_slot.filter(|(key, _)| *key == (address, slot));
        overwritten.map_or_else(
            || self.state(|state| state.storage(address, slot)),
            |(_, value)| Ok(value),
        )
    }

    /// Converts an argument to a number as `Number()` does.
    fn number(&self, position: usize) -> Result<f64> {
        match self.arguments.get(position) {
            None => Ok(f64::NAN),
            Some(value) if value.is_big_int() => self.parse(position),
            Some(value) => Ok(value.get::<Coerced<f64>>()?.0),
        }
    }

    fn memory_index(&self, position: usize, name: &str) -> Result<usize> {
        match self.number(position)? {
            index if index >= 0.0 => Ok(index as usize),
            // goja converts `NaN` and `undefined` to zero.
            index if index.is_nan() => Ok(0),
            index => Err(self.error(format!("invalid memory {name}: {index}"))),
        }
    }

    /// Converts an argument to text and parses it.
    fn parse<T: FromStr<Err: Display>>(&self, position: usize) -> Result<T> {
        let value = self.arguments.get(position).ok_or_else(|| self.error("missing argument"))?;
        value.get::<Coerced<String>>()?.0.parse().map_err(|error| self.error(error))
    }

    /// Throws a `TypeError`.
    fn error(&self, message: impl Display) -> Error {
        Exception::throw_type(self.ctx, &message.to_string())
    }
}
