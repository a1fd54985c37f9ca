//! Skips the first instructions of a call.
//!
//! Before a Solidity contract reads the state, it sets up its memory, rejects unexpected ether,
//! dispatches on the selector and checks the arguments. This prologue is more than half of the
//! instructions of a token transfer. Its result depends on the code, the selector, the input length
//! and little else. Each thread caches the interpreter's state after the prologue, and the next
//! matching call starts there.

mod value_origins;

use alloy_evm::eth::EthEvmContext;
use alloy_primitives::{Address, B256, U256};
use revm::{
    Database,
    context_interface::result::EVMError,
    handler::{EthFrame, EvmTr, FrameResult, ItemOrResult},
    interpreter::{
        Host, Interpreter,
        gas::MemoryGas,
        instruction_table,
        instructions::gas_table_spec,
        interpreter_action::FrameInit,
        interpreter_types::{Jumps, StackTr},
    },
    primitives::hardfork::SpecId,
};
use std::cell::RefCell;
use value_origins::{StackValueOrigin, StackValueOriginTracker};

/// Number of entries in a thread's cache of call prologues (a contract's dispatch and argument
/// checks); a power of two.
const PROLOGUE_CACHE_LEN: usize = 1024;

/// Maximum number of EVM instructions in a cached call prologue (a contract's dispatch and argument
/// checks).
const PROLOGUE_INSTRUCTIONS_MAX: usize = 1024;
/// Maximum number of values that a cached call prologue (a contract's dispatch and argument checks)
/// leaves on the EVM stack.
const PROLOGUE_STACK_LEN_MAX: usize = 64;

thread_local! {
    static PROLOGUE_CACHE: RefCell<Box<[Option<FunctionPrologueCacheEntry>]>> =
        RefCell::new(std::iter::repeat_with(|| None).take(PROLOGUE_CACHE_LEN).collect());
}

/// A cache entry for the prologue (dispatch and argument checks) of one contract function at one
/// calldata length.
#[derive(Debug)]
struct FunctionPrologueCacheEntry {
    key: FunctionPrologueCacheKey,
    /// The interpreter's state after the function's dispatch and argument checks. It is recorded on
    /// the second call, because many functions are called only once.
    prologue: Option<Box<CachedFunctionPrologue>>,
}

/// The cache key: the inputs that determine the prologue (dispatch and argument checks) of a call
/// that sends no ether.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FunctionPrologueCacheKey {
    selector: [u8; 4],
    input_len: usize,
    spec: SpecId,
    code_hash: B256,
}

/// The EVM interpreter's state after a call's prologue: the contract's function dispatch and
/// argument checks.
#[derive(Debug)]
struct CachedFunctionPrologue {
    /// Calldata offsets of the arguments that must be valid addresses for the cached interpreter
    /// state to apply.
    address_argument_offsets: Vec<usize>,
    gas_used: u64,
    memory_gas: MemoryGas,
    pc: usize,
    stack: Vec<(StackValueOrigin, U256)>,
    memory: Vec<u8>,
    /// EVM memory words that vary between calls, each with its source: the caller's address or a
    /// calldata word.
    variable_memory_words: Vec<(usize, StackValueOrigin)>,
}

/// Runs revm's frame loop, except that calls skip their cached prologue.
pub(crate) fn run_frames<DB: Database>(
    evm: &mut impl EvmTr<Context = EthEvmContext<DB>, Frame = EthFrame>,
    first_frame: FrameInit,
) -> Result<FrameResult, EVMError<DB::Error>> {
    if let Some(result) = start_frame(evm, first_frame)? {
        return Ok(result);
    }
    loop {
        let result = match evm.frame_run()? {
            ItemOrResult::Result(result) => result,
            ItemOrResult::Item(call) => match start_frame(evm, call)? {
                Some(result) => result,
                None => continue,
            },
        };
        if let Some(result) = evm.frame_return_result(result)? {
            return Ok(result);
        }
    }
}

/// Initialises a call frame and skips its cached prologue. Returns the call's result if it has no
/// code to run.
fn start_frame<DB: Database>(
    evm: &mut impl EvmTr<Context = EthEvmContext<DB>, Frame = EthFrame>,
    call: FrameInit,
) -> Result<Option<FrameResult>, EVMError<DB::Error>> {
    if let ItemOrResult::Result(result) = evm.frame_init(call)? {
        return Ok(Some(result));
    }
    let (context, _, _, frames) = evm.all_mut();
    skip_cached_prologue(&mut frames.get().interpreter, context);
    Ok(None)
}

/// Advances a call that is about to start past its prologue (function dispatch and argument
/// checks), if the prologue is cached.
fn skip_cached_prologue(interpreter: &mut Interpreter, host: &mut impl Host) {
    let Some(key) = FunctionPrologueCacheKey::from_interpreter(interpreter) else { return };
    PROLOGUE_CACHE.with_borrow_mut(|functions| match &mut functions[key.cache_position()] {
        Some(function) if function.key == key => match &mut function.prologue {
            Some(prologue) => prologue.apply(interpreter),
            unrecorded => {
                *unrecorded = Some(Box::new(CachedFunctionPrologue::record(interpreter, host)))
            }
        },
        other => *other = Some(FunctionPrologueCacheEntry { key, prologue: None }),
    });
}

impl FunctionPrologueCacheKey {
    fn from_interpreter(interpreter: &Interpreter) -> Option<Self> {
        let input = &interpreter.input;
        let code_hash = interpreter.bytecode.hash().filter(|_| input.call_value.is_zero())?;
        let input_len = input.input.len();
        // An empty input has no valid range in memory.
        if input_len < 4 {
            return None;
        }
        let selector = *input.input.as_bytes_memory(&interpreter.memory).first_chunk()?;
        Some(Self { selector, input_len, spec: interpreter.runtime_flag.spec_id, code_hash })
    }

    /// Returns this key's index in the thread's prologue cache.
    fn cache_position(&self) -> usize {
        let code = self.code_hash.first_chunk().expect("it is longer");
        (u32::from_ne_bytes(self.selector) ^ u32::from_ne_bytes(*code)) as usize
            % PROLOGUE_CACHE_LEN
    }
}

impl CachedFunctionPrologue {
    /// Runs a call's prologue (dispatch and argument checks) with revm's instructions, and records
    /// the resulting interpreter state. If an instruction fails, the prologue is empty: the call
    /// starts at its first instruction and fails there.
    fn record(interpreter: &mut Interpreter, host: &mut impl Host) -> Self {
        let prices = gas_table_spec(interpreter.runtime_flag.spec_id);
        let instructions = instruction_table();
        let gas_before = interpreter.gas;
        let mut origins = StackValueOriginTracker::default();
        for _ in 0..PROLOGUE_INSTRUCTIONS_MAX {
            if origins.stack.len() == PROLOGUE_STACK_LEN_MAX
                || origins.track_next_instruction(interpreter).is_none()
            {
                break;
            }
            if interpreter.step(&instructions, &prices, host).is_err() {
                interpreter.gas = gas_before;
                interpreter.stack.clear();
                interpreter.memory.resize(0);
                interpreter.bytecode.absolute_jump(0);
                origins = StackValueOriginTracker::default();
                break;
            }
        }
        let stack = interpreter.stack.data().iter().copied();
        Self {
            address_argument_offsets: origins.address_argument_offsets,
            gas_used: gas_before.remaining() - interpreter.gas.remaining(),
            memory_gas: *interpreter.gas.memory(),
            pc: interpreter.bytecode.pc(),
            stack: origins.stack.into_iter().zip(stack).collect(),
            memory: interpreter.memory.context_memory().to_vec(),
            variable_memory_words: origins.variable_memory_words,
        }
    }

    /// Sets a call's interpreter to the cached state after dispatch and argument checks, unless the
    /// arguments do not fit or there is too little gas.
    fn apply(&self, interpreter: &mut Interpreter) {
        let Interpreter { input, gas, stack, memory, bytecode, .. } = interpreter;
        let caller = input.caller_address;
        {
            let bytes = input.input.as_bytes_memory(memory);
            let is_address = |offset: &usize| load_calldata_word(&bytes, *offset)[..12] == [0; 12];
            if !self.address_argument_offsets.iter().all(is_address)
                || !gas.record_regular_cost(self.gas_used)
            {
                return;
            }
            let value = |(origin, value): &(StackValueOrigin, U256)| {
                origin.value(&bytes, caller).unwrap_or(*value)
            };
            stack.data_mut().extend(self.stack.iter().map(value));
        }
        *gas.memory_mut() = self.memory_gas;
        memory.resize(self.memory.len());
        memory.set(0, &self.memory);
        for (offset, origin) in &self.variable_memory_words {
            let value = origin.value(&input.input.as_bytes_memory(memory), caller);
            memory.set(*offset, &value.unwrap_or_default().to_be_bytes::<32>());
        }
        bytecode.absolute_jump(self.pc);
    }
}

impl StackValueOrigin {
    /// Resolves the origin of a stack or memory word to its value in a call with this calldata and
    /// caller, or `None` if the word is constant.
    fn value(self, input: &[u8], caller: Address) -> Option<U256> {
        match self {
            Self::Constant => None,
            Self::Caller => Some(caller.into_word().into()),
            Self::Calldata(offset) => Some(load_calldata_word(input, offset).into()),
        }
    }
}

/// Returns the calldata word at `offset` as CALLDATALOAD does, padded with zeros after the end.
fn load_calldata_word(input: &[u8], offset: usize) -> B256 {
    let rest = input.get(offset..).unwrap_or_default();
    rest.first_chunk().map_or_else(|| B256::right_padding_from(rest), B256::from)
}

#[cfg(test)]
mod tests;
