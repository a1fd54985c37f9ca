//! The JavaScript objects of geth's tracer API, which read a shared [`JsTracerEvmView`].

use super::{
    evm_state_view::JsTracerEvmView,
    parent_process_connection::{JsTracerNodeConnection, NodeDisconnectedError},
};
use crate::methods::trace::{
    mid_transaction_state::InFlightTxState, opcode_cost_errors::opcode_name,
};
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

/// The JavaScript source that defines a tracer's global functions and its `db` object.
const BUILTINS_SOURCE: &str = include_str!("builtins.js");

/// The JavaScript objects that a tracer's callbacks receive. Each is created once and shows the
/// view's current data.
pub(super) struct JsTracerBindings<'js> {
    pub(super) log: Object<'js>,
    pub(super) db: Object<'js>,
    pub(super) frame: Object<'js>,
    pub(super) frame_result: Object<'js>,
}

/// A value that is passed to a JavaScript tracer.
pub(super) enum JsReturnValue {
    Undefined,
    Bool(bool),
    Number(u64),
    BigInt(U256),
    Text(String),
    Bytes(Vec<u8>),
}

/// A Rust function that a JavaScript tracer can call. All have one type, so that the engine's glue
/// code is instantiated once.
type JsNativeFunction = fn(&JsNativeCall<'_, '_>) -> Result<JsReturnValue>;

/// The arguments and the context of a script's call to a [`JsNativeFunction`].
///
/// Converting an argument can run the script, which can call another method. Methods therefore
/// convert their arguments before they borrow the view.
struct JsNativeCall<'a, 'js> {
    ctx: &'a Ctx<'js>,
    arguments: &'a [Value<'js>],
    view: &'a RefCell<JsTracerEvmView>,
}

const JS_LOG_METHODS: &[(&str, JsNativeFunction)] = &[
    ("getPC", |call| call.read_view(|view| view.step.pc.into())),
    ("getError", |call| call.read_view(|view| view.step.error.clone().into())),
    ("getGas", |call| call.read_view(|view| JsReturnValue::Number(view.step.gas))),
    ("getCost", |call| call.read_view(|view| JsReturnValue::Number(view.step.cost))),
    ("getDepth", |call| call.read_view(|view| view.step.depth.into())),
    ("getRefund", |call| call.read_view(|view| JsReturnValue::Number(view.step.refund))),
];

const JS_OP_METHODS: &[(&str, JsNativeFunction)] = &[
    ("toNumber", |call| call.read_view(|view| JsReturnValue::Number(view.step.op.into()))),
    ("toString", |call| {
        call.read_view(|view| JsReturnValue::Text(opcode_name(view.step.op).into()))
    }),
    ("isPush", |call| {
        call.read_view(|view| JsReturnValue::Bool((PUSH0..=PUSH32).contains(&view.step.op)))
    }),
];

const JS_MEMORY_METHODS: &[(&str, JsNativeFunction)] = &[
    ("slice", |call| {
        call.read_memory(
            call.memory_index_argument(0, "start")?,
            call.memory_index_argument(1, "end")?,
        )
    }),
    ("getUint", |call| {
        let offset = call.memory_index_argument(0, "offset")?;
        let available = call.view.borrow().step.memory.len();
        if offset.saturating_add(32) > available {
            return Err(call.throw_type_error(format!("tracer accessed out of bound memory: available {available}, offset {offset}, size 32")));
        }
        call.read_memory(offset, offset + 32)
    }),
    ("length", |call| call.read_view(|view| view.step.memory.len().into())),
];

const JS_STACK_METHODS: &[(&str, JsNativeFunction)] = &[
    ("length", |call| call.read_view(|view| view.step.stack.len().into())),
    ("peek", |call| call.peek_stack(call.number_argument(0)?)),
];

const JS_CONTRACT_METHODS: &[(&str, JsNativeFunction)] = &[
    ("getCaller", |call| call.read_view(|view| JsReturnValue::bytes(view.step.caller))),
    ("getAddress", |call| call.read_view(|view| JsReturnValue::bytes(view.step.address))),
    ("getValue", |call| call.read_view(|view| JsReturnValue::BigInt(view.step.value))),
    ("getInput", |call| call.read_view(|view| JsReturnValue::bytes(&view.step.input))),
];

const JS_FRAME_METHODS: &[(&str, JsNativeFunction)] = &[
    ("getFrom", |call| call.read_view(|view| JsReturnValue::bytes(view.frame.from))),
    ("getTo", |call| call.read_view(|view| JsReturnValue::bytes(view.frame.to))),
    ("getValue", |call| {
        call.read_view(|view| {
            view.frame.value.map_or(JsReturnValue::Undefined, JsReturnValue::BigInt)
        })
    }),
    ("getInput", |call| call.read_view(|view| JsReturnValue::bytes(&view.frame.input))),
    ("getGas", |call| call.read_view(|view| JsReturnValue::Number(view.frame.gas))),
    ("getType", |call| call.read_view(|view| JsReturnValue::Text(view.frame.kind.to_owned()))),
];

const JS_FRAME_RESULT_METHODS: &[(&str, JsNativeFunction)] = &[
    ("getGasUsed", |call| call.read_view(|view| JsReturnValue::Number(view.frame_result.gas_used))),
    ("getOutput", |call| call.read_view(|view| JsReturnValue::bytes(&view.frame_result.output))),
    ("getError", |call| {
        call.read_view(|view| {
            view.frame_result.error.as_ref().map(|error| error.message.clone()).into()
        })
    }),
];

/// The Rust functions that the JavaScript in [`BUILTINS_SOURCE`] wraps for tracers.
const JS_NATIVE_FUNCTIONS: &[(&str, JsNativeFunction)] = &[
    ("exists", |call| Ok(JsReturnValue::Bool(call.read_account()?.is_some()))),
    ("getBalance", |call| {
        Ok(JsReturnValue::BigInt(call.read_account()?.unwrap_or_default().balance))
    }),
    ("getNonce", |call| Ok(JsReturnValue::Number(call.read_account()?.unwrap_or_default().nonce))),
    ("getCode", |call| {
        let address = call.parse_argument(0)?;
        call.read_state(|state| state.code(address)).map(JsReturnValue::bytes)
    }),
    ("getState", |call| call.read_storage().map(|value| JsReturnValue::bytes(B256::from(value)))),
    ("isPrecompiled", |call| {
        let address: Address = call.parse_argument(0)?;
        call.read_view(|view| JsReturnValue::Bool(view.precompiles.contains(&address)))
    }),
    ("toContract", |call| {
        Ok(JsReturnValue::bytes(
            call.parse_argument::<Address>(0)?.create(call.number_argument(1)? as u64),
        ))
    }),
    ("toContract2", |call| {
        let salt = call.parse_argument::<B256>(1)?;
        let code = call.parse_argument::<Bytes>(2)?;
        Ok(JsReturnValue::bytes(call.parse_argument::<Address>(0)?.create2_from_code(salt, code)))
    }),
];

impl<'js> JsTracerBindings<'js> {
    /// Creates the JavaScript objects for a tracer's callbacks, and defines the global functions.
    pub(super) fn new(ctx: &Ctx<'js>, view: &Rc<RefCell<JsTracerEvmView>>) -> Result<Self> {
        let object = |methods: &[(&str, JsNativeFunction)]| -> Result<Object<'js>> {
            let object = Object::new(ctx.clone())?;
            for &(name, method) in methods {
                let view = Rc::clone(view);
                let function = move |ctx: Ctx<'js>, arguments: Rest<Value<'js>>| {
                    method(&JsNativeCall { ctx: &ctx, arguments: &arguments.0, view: &view })
                };
                object.set(name, Function::new(ctx.clone(), function)?)?;
            }
            Ok(object)
        };
        let log = object(JS_LOG_METHODS)?;
        for (name, methods) in [
            ("op", JS_OP_METHODS),
            ("memory", JS_MEMORY_METHODS),
            ("stack", JS_STACK_METHODS),
            ("contract", JS_CONTRACT_METHODS),
        ] {
            log.set(name, object(methods)?)?;
        }
        let db =
            ctx.eval::<Function<'js>, _>(BUILTINS_SOURCE)?.call((object(JS_NATIVE_FUNCTIONS)?,))?;
        Ok(Self {
            log,
            db,
            frame: object(JS_FRAME_METHODS)?,
            frame_result: object(JS_FRAME_RESULT_METHODS)?,
        })
    }
}

impl JsReturnValue {
    pub(super) fn bytes(bytes: impl AsRef<[u8]>) -> Self {
        Self::Bytes(bytes.as_ref().to_vec())
    }
}

impl From<usize> for JsReturnValue {
    fn from(number: usize) -> Self {
        Self::Number(number as u64)
    }
}

impl From<Option<String>> for JsReturnValue {
    fn from(text: Option<String>) -> Self {
        text.map_or(Self::Undefined, Self::Text)
    }
}

impl<'js> IntoJs<'js> for JsReturnValue {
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

impl JsNativeCall<'_, '_> {
    fn read_view(
        &self,
        read: impl FnOnce(&JsTracerEvmView) -> JsReturnValue,
    ) -> Result<JsReturnValue> {
        Ok(read(&self.view.borrow()))
    }

    fn peek_stack(&self, depth: f64) -> Result<JsReturnValue> {
        let step = &self.view.borrow().step;
        let item = if depth >= 0.0 { step.peek_stack(depth as usize) } else { None };
        item.map(JsReturnValue::BigInt).ok_or_else(|| {
            let size = step.stack.len();
            self.throw_type_error(format!(
                "tracer accessed out of bound stack: size {size}, index {depth}"
            ))
        })
    }

    fn read_memory(&self, start: usize, end: usize) -> Result<JsReturnValue> {
        if start == end {
            return Ok(JsReturnValue::Bytes(Vec::new()));
        }
        if start > end {
            return Err(self.throw_type_error(format!(
                "tracer accessed out of bound memory: offset {start}, end {end}"
            )));
        }
        let memory = &self.view.borrow().step.memory;
        memory.read(start..end).map(JsReturnValue::Bytes).ok_or_else(|| {
            self.throw_type_error(format!(
                "reached limit for padding memory slice: {}",
                end.saturating_sub(memory.len())
            ))
        })
    }

    /// Reads the current EVM state, which a JavaScript tracer may do only during a callback.
    fn read_state<T>(
        &self,
        read: impl FnOnce(
            &mut InFlightTxState<'_, CacheDB<JsTracerNodeConnection>>,
        ) -> std::result::Result<T, NodeDisconnectedError>,
    ) -> Result<T> {
        let value = {
            let JsTracerEvmView { accounts, database, .. } = &mut *self.view.borrow_mut();
            accounts
                .as_ref()
                .map(|loaded_accounts| read(&mut InFlightTxState { loaded_accounts, database }))
        };
        value
            .ok_or_else(|| self.throw_type_error("tracer accessed db outside of a callback"))?
            .map_err(|error| self.throw_type_error(error))
    }

    /// Returns the account that the first argument names, as it was before the current instruction.
    fn read_account(&self) -> Result<Option<AccountInfo>> {
        let address: Address = self.parse_argument(0)?;
        let overwritten = self
            .view
            .borrow()
            .step
            .overwritten_accounts
            .iter()
            .find(|(key, _)| *key == address)
            .cloned();
        overwritten
            .map_or_else(|| self.read_state(|state| state.account(address)), |(_, info)| Ok(info))
    }

    /// Returns the slot that the arguments name, as it was before the current instruction.
    fn read_storage(&self) -> Result<U256> {
        let address: Address = self.parse_argument(0)?;
        let slot: U256 = self.parse_argument::<B256>(1)?.into();
        let overwritten =
            self.view.borrow().step.overwritten_slot.filter(|(key, _)| *key == (address, slot));
        overwritten.map_or_else(
            || self.read_state(|state| state.storage(address, slot)),
            |(_, value)| Ok(value),
        )
    }

    /// Converts a JavaScript argument to a number as `Number()` does.
    fn number_argument(&self, position: usize) -> Result<f64> {
        match self.arguments.get(position) {
            None => Ok(f64::NAN),
            Some(value) if value.is_big_int() => self.parse_argument(position),
            Some(value) => Ok(value.get::<Coerced<f64>>()?.0),
        }
    }

    fn memory_index_argument(&self, position: usize, name: &str) -> Result<usize> {
        match self.number_argument(position)? {
            index if index >= 0.0 => Ok(index as usize),
            // goja converts `NaN` and `undefined` to zero.
            index if index.is_nan() => Ok(0),
            index => Err(self.throw_type_error(format!("invalid memory {name}: {index}"))),
        }
    }

    /// Converts a JavaScript argument to text and parses it.
    fn parse_argument<T: FromStr<Err: Display>>(&self, position: usize) -> Result<T> {
        let value = self
            .arguments
            .get(position)
            .ok_or_else(|| self.throw_type_error("missing argument"))?;
        value.get::<Coerced<String>>()?.0.parse().map_err(|error| self.throw_type_error(error))
    }

    /// Throws a JavaScript `TypeError` in the tracer script.
    fn throw_type_error(&self, message: impl Display) -> Error {
        Exception::throw_type(self.ctx, &message.to_string())
    }
}
