//! Tests of the tracer API, against a host that runs on a thread.

use super::*;
use alloy_primitives::{Bytes, TxKind, address, hex, keccak256};
use serde_json::json;

const SENDER: Address = address!("0x00000000000000000000000000000000000000aa");
const OUTER: Address = address!("0x00000000000000000000000000000000000000bb");
const INNER: Address = address!("0x00000000000000000000000000000000000000cc");

/// Runs `script` on a call of `OUTER` with 5 wei. Each of the three accounts has 1,000 wei and the
/// nonce 3, and every slot holds 7.
fn trace(script: &str, outer: &[u8], inner: &[u8]) -> Result<Value, String> {
    trace_raw(script, outer, inner).map(|json| serde_json::from_str(json.get()).unwrap())
}

fn trace_raw(script: &str, outer: &[u8], inner: &[u8]) -> Result<Box<RawValue>, String> {
    let (mut stream, host) = UnixStream::pair().unwrap();
    // The thread has the stack of a main thread.
    let thread = std::thread::Builder::new().stack_size(8 << 20).spawn(move || {
        run_js_tracer_host(Box::new(BufReader::new(host.try_clone().unwrap())), Box::new(host));
    });
    let job = ScriptTraceJob {
        code: script.to_owned(),
        settings: json!({ "limit": 2 }),
        rules: CfgEnv::default(),
        block: BlockEnv { number: U256::from(9), ..BlockEnv::default() },
        tx: TxEnv {
            caller: SENDER,
            kind: TxKind::Call(OUTER),
            value: U256::from(5),
            data: Bytes::from_static(&[1, 2]),
            gas_limit: 200_000,
            nonce: 3,
            ..TxEnv::default()
        },
        overridden: Vec::new(),
        block_hash: None,
        tx_hash: Some(B256::with_last_byte(1)),
        tx_index: Some(4),
    };
    write_json_line(&mut stream, &job).unwrap();
    let mut input = BufReader::new(stream.try_clone().unwrap());
    let result = loop {
        let response = match read_json_line(&mut input).unwrap() {
            ScriptHostMessage::Account(address) => {
                let code = match address {
                    OUTER => Some(outer),
                    INNER => Some(inner),
                    SENDER => Some(&[][..]),
                    _ => None,
                };
                json!(code.map(|code| (U256::from(1000), 3, keccak256(code))))
            }
            ScriptHostMessage::Code(hash) => {
                json!(hex::encode_prefixed(if hash == keccak256(outer) { outer } else { inner }))
            }
            ScriptHostMessage::Storage(..) => json!(U256::from(7)),
            ScriptHostMessage::BlockHash(_) => json!(B256::ZERO),
            ScriptHostMessage::Result(result) => break Ok(result),
            ScriptHostMessage::Failure(error) => break Err(error.to_string()),
        };
        write_json_line(&mut stream, &response).unwrap();
    };
    drop((stream, input));
    thread.unwrap().join().unwrap();
    result
}

/// Evaluates `expression` in the `result` of a script.
fn evaluate(expression: &str) -> Result<Value, String> {
    trace(&format!("{{ fault() {{}}, result(ctx, db) {{ return {expression} }} }}"), &[0], &[0xfe])
}

/// Returns a script that collects the value of `expression` at each step for which `condition`
/// holds.
fn collect(condition: &str, expression: &str) -> String {
    format!(
        "{{ all: [], step(log, db) {{ if ({condition}) this.all.push({expression}) }}, \
         fault(log) {{ this.all.push(log.getError()) }}, result() {{ return this.all }} }}"
    )
}

#[test]
fn js_tracer_step_exposes_gas_cost_and_prior_stack() {
    let fields = "[log.getPC(), log.op.toString(), log.op.toNumber(), log.op.isPush(), log.getGas(), log.getCost(), \
        log.getDepth(), Array.from({ length: log.stack.length() }, (_, i) => log.stack.peek(i).toString(16))]";
    // PUSH1 1, NOT, PUSH0, DUP1, REVERT
    let steps = trace(&collect("true", fields), &hex!("6001 19 5f 80 fd"), &[]);
    let large = format!("{:x}", !U256::from(1));
    let expected = json!([
        [0, "PUSH1", 0x60, true, 178_968, 3, 1, []],
        [2, "NOT", 0x19, false, 178_965, 3, 1, ["1"]],
        [3, "PUSH0", 0x5f, true, 178_962, 2, 1, [large]],
        [4, "DUP1", 0x80, false, 178_960, 3, 1, ["0", large]],
        [5, "REVERT", 0xfd, false, 178_957, 0, 1, ["0", "0", large]],
        "execution reverted",
    ]);
    assert_eq!(steps, Ok(expected));
}

#[test]
fn js_tracer_step_exposes_prior_memory() {
    let before = format!("0x{}", "ff".repeat(32));
    // Each program fills the first word with ones, and then overwrites a part of it.
    for write in [
        "5f601052",
        "5f600153",
        "60026001600337",
        "60025f600339",
        "60025f6003303c",
        "6020602060015e",
    ] {
        let code = hex::decode(format!("5f195f52{write}")).unwrap();
        let condition = format!("log.getPC() == {}", code.len() - 1);
        let fields =
            "toHex(log.memory.slice(0n, log.memory.length())), toHex(log.memory.getUint(0))";
        let memory = trace(&collect(&condition, fields), &code, &[]);
        assert_eq!(memory, Ok(json!([before, before])), "{write}");
    }
}

#[test]
fn js_tracer_step_exposes_contract_and_state() {
    let fields = "toHex(log.contract.getCaller()), toHex(log.contract.getAddress()), log.contract.getValue(), \
        toHex(log.contract.getInput()), db.getBalance('bb'), db.getNonce('aa'), toHex(db.getCode('cc')), \
        db.exists('dd'), toHex(db.getState('bb', '0'))";
    let expected =
        json!([SENDER, OUTER, "5", "0x0102", "1005", 4, "0xfe", false, B256::with_last_byte(7)]);
    assert_eq!(trace(&collect("true", fields), &[0], &[0xfe]), Ok(expected));
}

#[test]
fn js_tracer_gets_enter_and_exit_for_inner_calls() {
    let script = "{ all: [], fault() {}, result() { return this.all }, \
        enter(f) { this.all.push([f.getType(), toHex(f.getFrom()), toHex(f.getTo()), f.getValue(), toHex(f.getInput())]) }, \
        exit(r) { this.all.push([r.getGasUsed(), toHex(r.getOutput()), r.getError()]) } }";
    // A call with 1 wei and one byte, a delegate call, and a creation.
    let outer = hex!("5f5f60015f600160cc5af1 5f5f5f5f60cc5af4 5f5f5ff0");
    let reverted = json!([8, "0x00", "execution reverted"]);
    let expected = json!([
        ["CALL", OUTER, INNER, "1", "0x00"],
        reverted,
        ["DELEGATECALL", OUTER, INNER, "5", "0x"],
        reverted,
        ["CREATE", OUTER, OUTER.create(3), "0", "0x"],
        [0, "0x", null],
    ]);
    assert_eq!(trace(script, &outer, &hex!("60015ffd")), Ok(expected));
}

#[test]
fn js_tracer_matches_geth_on_failing_instructions() {
    let script = "{ faults: 0, result() { return this.all }, enter() {}, fault() { this.faults++ }, \
        step(log) { this.last = [log.getCost(), log.getError()] }, \
        exit(frame) { this.all = [...this.last, this.faults, frame.getError(), frame.getGasUsed()] } }";
    let call = "f1";
    let static_call = "fa";
    for (kind, gas, code, cost, error, is_fault) in [
        (call, 2, "6001", 3, "out of gas", false),
        (call, 4000, "60015f55", 5000, "out of gas", false),
        (call, 4500, "5f5460015f55", 2900, "out of gas", false),
        (call, 2300, "60015f55", 0, "out of gas: not enough gas for reentrancy sentry", false),
        (call, 200, "5f54", 2100, "out of gas", false),
        (call, 200, "60dd31", 2600, "out of gas", false),
        (call, 200, "617fe051", 3 + 3 * 1024 + 2048, "out of gas", false),
        (call, 200, "6180005f20", 30 + 9 * 1024 + 2048, "out of gas", false),
        (call, 400, "5f60205fa1", 750 + 256 + 3, "out of gas", false),
        (call, 200, "5f5f5ff0", 32_000, "out of gas", false),
        (call, 200, "5f5f5f5f60dd5afa", 100, "out of gas: out of gas", false),
        (call, 200, "5f1951", 3, "gas uint64 overflow", false),
        (call, 200, "5f01", 3, "stack underflow (1 <=> 2)", false),
        (call, 60_000, "5b5f5f56", 2, "stack limit reached 1024 (1023)", false),
        (static_call, 9000, "5f5f55", 0, "out of gas: write protection", false),
        (static_call, 9000, "5f5fa0", 375, "write protection", true),
        (call, 200, "fe", 0, "invalid opcode: INVALID", true),
        (call, 200, "0c", 0, "invalid opcode: opcode 0xc not defined", true),
        (call, 200, "5f56", 8, "invalid jump destination", true),
        (call, 200, "60015f5f3e", 9, "return data out of bounds", true),
    ] {
        let outer = hex::decode(format!("5f5f5f5f5f60cc61{gas:04x}{kind}")).unwrap();
        let expected = json!([cost, (!is_fault).then_some(error), u8::from(is_fault), error, gas]);
        assert_eq!(trace(script, &outer, &hex::decode(code).unwrap()), Ok(expected), "{code}");
    }
}

#[test]
fn js_tracer_gets_fault_callbacks_without_a_step_function() {
    let script = "{ fault(log) { this.error = log.getError() }, result(ctx) { return [this.error, ctx.error] } }";
    let error = "invalid opcode: INVALID";
    assert_eq!(trace(script, &[0xfe], &[]), Ok(json!([error, error])));
}

#[test]
fn js_tracer_step_values_match_geth() {
    let slices =
        "...[[31, 34], [64, 65], [1e9, 1e9]].map(range => toHex(log.memory.slice(...range)))";
    for (outer, inner, ops, expression, expected) in [
        ("60095f52", "", "STOP", slices, json!(["0x090000", "0x00", "0x"])),
        ("60015f55 60025f55", "", "SSTORE|STOP", "db.getState('bb', '0')[31]", json!([7, 1, 2])),
        ("60ddff", "", "SELF", "db.getBalance('bb'), db.exists('dd')", json!(["1005", false])),
        ("60dd31", "", "STOP", "db.exists('dd')", json!([false])),
        // The inner frame restores the slot that the outer one has cleared.
        (
            "5f5f55 5f5f5f5f60cc5af4",
            "60075f55",
            "SSTORE|STOP",
            "log.getRefund()",
            json!([4800, 2800, 2800, 2800]),
        ),
        // Empty init code has no steps, and init code is not input.
        ("5f5f5ff0", "", "CREATE|STOP", "log.getCost()", json!([32_000, 0])),
        ("60015f5ff0", "", "STOP", "toHex(log.contract.getInput())", json!(["0x", "0x0102"])),
        ("5f5f5f5f60cc5af4", "00", "STOP", "log.contract.getValue()", json!(["5", "5"])),
    ] {
        let script = collect(&format!("/{ops}/.test(log.op.toString())"), expression);
        let [outer, inner] = [outer, inner].map(|code| hex::decode(code.replace(' ', "")).unwrap());
        assert_eq!(trace(&script, &outer, &inner), Ok(expected), "{expression}");
    }
}

#[test]
fn js_tracer_reports_selfdestruct_frames_and_no_value_for_static_calls() {
    let script = "{ all: [], fault() {}, exit() {}, result() { return this.all }, \
        enter(f) { this.all.push([f.getType(), toHex(f.getFrom()), toHex(f.getTo()), f.getValue()]) } }";
    for (code, expected) in [
        ("60ccff", json!([["SELFDESTRUCT", OUTER, INNER, "1005"]])),
        ("30ff", json!([["SELFDESTRUCT", OUTER, OUTER, "1005"]])),
        ("5f5f5f5f60cc5afa", json!([["STATICCALL", OUTER, INNER, null]])),
    ] {
        assert_eq!(trace(script, &hex::decode(code).unwrap(), &[]), Ok(expected));
    }
}

#[test]
fn js_tracer_result_can_nest_as_deep_as_the_call_stack() {
    let script = "{ fault() {}, tree(n) { return { calls: n ? [this.tree(n - 1)] : [] } }, result() { return this.tree(1024) } }";
    let expected = r#"{"calls":["#.repeat(1025) + &"]}".repeat(1025);
    assert_eq!(trace_raw(script, &[], &[]).unwrap().get(), expected);
}

#[test]
fn js_tracer_context_and_builtins_return_expected_values() {
    let rows = [
        (
            "[ctx.type, toHex(ctx.from), toHex(ctx.to), ctx.value]",
            json!(["CALL", SENDER, OUTER, "5"]),
        ),
        (
            "[ctx.gas, ctx.block, ctx.txIndex, 'error' in ctx, 'blockHash' in ctx]",
            json!([200_000, 9, 4, false, false]),
        ),
        (
            "[toHex(ctx.input), toHex(ctx.output), toHex(ctx.txHash)]",
            json!(["0x0102", "0x", B256::with_last_byte(1)]),
        ),
        (
            "[toHex('0XAbc'), toHex([1, 255]), toHex(new ArrayBuffer(1))]",
            json!(["0x0abc", "0x01ff", "0x00"]),
        ),
        (
            "[toHex(toWord('0x1')), toHex(toAddress('11'.repeat(12) + toHex(ctx.to).slice(2)))]",
            json!([B256::with_last_byte(1), OUTER]),
        ),
        ("toHex(slice('0x010203', 1, 3))", json!("0x0203")),
        ("toHex(toContract(ctx.from, 2))", json!(SENDER.create(2))),
        (
            "toHex(toContract2(ctx.from, '0x1', [0]))",
            json!(SENDER.create2_from_code(B256::with_last_byte(1), [0])),
        ),
        ("[isPrecompiled('01'), isPrecompiled(ctx.to)]", json!([true, false])),
        (
            "[bigInt(), bigInt('12'), bigInt('-fF', 16), bigInt.one]",
            json!(["0", "12", "-255", "1"]),
        ),
        ("bigInt(2).pow(70).add('5').minus(1n).times(3).over(2).mod(1000)", json!("142")),
        (
            "[ctx.value.valueOf(), ctx.value.equals(5), ctx.value.compare(6), ctx.value.gt(4)]",
            json!([5, true, -1, true]),
        ),
        ("(undeclared = 1)", json!(1)),
        ("(function depth(n) { return n && 1 + depth(n - 1) })(200)", json!(200)),
        ("undefined", json!(null)),
    ];
    for (expression, expected) in rows {
        assert_eq!(evaluate(expression), Ok(expected), "{expression}");
    }
}

#[test]
fn js_tracer_setup_receives_its_config_as_string_and_object() {
    let script = "{ setup(c) { this.all = [c.limit, JSON.parse(c).limit] }, fault() {}, result() { return this.all } }";
    assert_eq!(trace(script, &[0], &[]), Ok(json!([2, 2])));
}

#[test]
fn js_tracer_error_reports_the_cause() {
    let step = |expression| trace(&collect("true", expression), &[0], &[]);
    let rows = [
        (trace("{ fault() {} }", &[], &[]), "trace object must expose a function result()"),
        (trace("{ result() {} }", &[], &[]), "trace object must expose a function fault()"),
        (trace("{ result() {}, fault() {}, enter() {} }", &[], &[]), "both or none"),
        (trace("{ result( }", &[], &[]), "SyntaxError"),
        (
            step("log.stack.peek(0)"),
            "stack: size 0, index 0    in server-side tracer function 'step'",
        ),
        (step("log.stack.peek(-1)"), "stack: size 0, index -1"),
        (step("log.memory.getUint(0)"), "memory: available 0, offset 0, size 32"),
        (step("log.memory.slice(0, 2 ** 21)"), "reached limit for padding memory slice: 2097152"),
        (step("log.memory.slice(1, 0)"), "out of bound memory"),
        (step("log.memory.getUint(2n ** 200n)"), "out of bound memory"),
        (step("log.memory.slice(-1, 0)"), "invalid memory start: -1"),
        (step("log.stack.peek({ valueOf: () => db.getNonce('aa') })"), "size 0, index 4"),
        (evaluate("toHex(1)"), "invalid buffer type: number"),
        (evaluate("toHex('0xzz')"), "invalid hex string"),
        (evaluate("bigInt('9', 8)"), "invalid integer: 9"),
        (evaluate("(ctx.self = ctx)"), "circular"),
        (evaluate("(function again() { again() })()"), "RangeError"),
        (evaluate("new ArrayBuffer(2 ** 30)"), "the tracer needed more than 512 MiB"),
    ];
    for (result, cause) in rows {
        assert!(result.as_ref().is_err_and(|text| text.contains(cause)), "{cause}: {result:?}");
    }
}
