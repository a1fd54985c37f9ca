//! Decodes the `console.log` calls of Hardhat's and Foundry's contracts, which go to an address
//! without code.

use alloy_dyn_abi::{DynSolType, DynSolValue};
use alloy_primitives::{Address, Selector, address, keccak256};
use blockraft_contract_abi::{format_abi_value, sanitize_for_terminal};
use revm::{
    Inspector,
    context_interface::ContextTr,
    interpreter::{CallInputs, CallOutcome},
};
use std::{collections::BTreeMap, sync::LazyLock};

/// The address that receives `console.log` calls. Its last bytes spell that name in ASCII.
pub(crate) const CONSOLE_LOG_ADDRESS: Address =
    address!("000000000000000000636f6e736f6c652e6c6f67");
/// Maximum number of `console.log` lines collected for one transaction or call.
const CONSOLE_LOG_LINES_MAX: usize = 1_000;

/// Collects the console log lines of a transaction.
#[derive(Debug, Default)]
pub struct ConsoleLogInspector(Vec<String>);

impl ConsoleLogInspector {
    /// Returns the collected lines, in the order of their calls.
    pub fn into_lines(self) -> Vec<String> {
        self.0
    }
}

impl<CTX: ContextTr> Inspector<CTX> for ConsoleLogInspector {
    fn call(&mut self, context: &mut CTX, inputs: &mut CallInputs) -> Option<CallOutcome> {
        if inputs.bytecode_address == CONSOLE_LOG_ADDRESS && self.0.len() < CONSOLE_LOG_LINES_MAX {
            let line = decode_console_log(&inputs.input.as_bytes(context));
            self.0
                .extend(line.map(|line| format!("console.log: {}", sanitize_for_terminal(&line))));
        }
        None
    }
}

/// The argument types of every `console.log` function, by selector.
static CONSOLE_LOG_ARGUMENT_TYPES: LazyLock<BTreeMap<Selector, DynSolType>> = LazyLock::new(|| {
    const KINDS: [&str; 4] = ["uint256", "string", "bool", "address"];
    let mut arguments = vec![String::new()];
    let mut longest = arguments.clone();
    for _ in 0..4 {
        let longer = |list: &String| {
            let comma = if list.is_empty() { "" } else { "," };
            KINDS.map(|kind| format!("{list}{comma}{kind}"))
        };
        longest = longest.iter().flat_map(longer).collect();
        arguments.extend(longest.iter().cloned());
    }
    let mut signatures: Vec<String> = arguments.iter().map(|list| format!("log({list})")).collect();
    let named = [("Int", "int256"), ("Uint", "uint256"), ("String", "string"), ("Bool", "bool")];
    let bytes = (1..=32).map(|size| format!("bytes{size}")).chain(["bytes".to_owned()]);
    signatures.extend(named.map(|(name, kind)| format!("log{name}({kind})")));
    signatures.extend(["log(int256)", "logAddress(address)"].map(str::to_owned));
    signatures.extend(bytes.flat_map(|kind| {
        let name = kind.replacen('b', "B", 1);
        [format!("log({kind})"), format!("log{name}({kind})")]
    }));
    let mut logs = BTreeMap::new();
    for signature in signatures {
        let types = signature.split_once('(').map_or("", |(_, types)| types);
        let types = DynSolType::parse(&format!("({types}")).expect("Solidity's own types");
        // Earlier releases of Hardhat's contract hash the short names.
        let short = signature.replace("int256", "int");
        logs.insert(selector_of_signature(&short), types.clone());
        logs.insert(selector_of_signature(&signature), types);
    }
    logs
});

/// Returns the selector of a signature: the first four bytes of its hash.
fn selector_of_signature(signature: &str) -> Selector {
    Selector::from_slice(&keccak256(signature)[..4])
}

/// Returns the text of a `console.log` call; `None` for any other input.
fn decode_console_log(input: &[u8]) -> Option<String> {
    let (selector, data) = input.split_first_chunk::<4>()?;
    let DynSolValue::Tuple(values) =
        CONSOLE_LOG_ARGUMENT_TYPES.get(selector)?.abi_decode_params(data).ok()?
    else {
        return None;
    };
    let mut values = values.iter();
    let mut line = match values.clone().next() {
        Some(DynSolValue::String(format)) => {
            values.next();
            substitute_format_specifiers(format, &mut values)
        }
        _ => values.next().map(format_abi_value).unwrap_or_default(),
    };
    for value in values {
        line = line + " " + &format_abi_value(value);
    }
    Some(line)
}

/// Substitutes values for `%s`, `%d`, `%i`, `%o` and `%x` in a format string, as JavaScript's
/// console does.
fn substitute_format_specifiers<'a>(
    format: &str,
    values: &mut impl Iterator<Item = &'a DynSolValue>,
) -> String {
    let mut text = String::new();
    let mut rest = format.chars().peekable();
    while let Some(c) = rest.next() {
        let kind = if c == '%' { rest.peek().copied() } else { None };
        match kind {
            Some('%') => text.push('%'),
            Some(kind @ ('s' | 'd' | 'i' | 'o' | 'x')) => match values.next() {
                Some(DynSolValue::Uint(value, _)) if kind == 'x' => text += &format!("{value:#x}"),
                Some(value) => text += &format_abi_value(value),
                None => text.extend(['%', kind]),
            },
            _ => {
                text.push(c);
                continue;
            }
        }
        rest.next();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::U256;

    fn log(signature: &str, values: &[DynSolValue]) -> Option<String> {
        let values = DynSolValue::Tuple(values.to_vec()).abi_encode_params();
        decode_console_log(&[selector_of_signature(signature).as_slice(), &values].concat())
    }

    #[test]
    fn console_log_calls_are_decoded_and_formatted() {
        let text = |text: &str| DynSolValue::String(text.to_owned());
        let number = |number: u64| DynSolValue::Uint(U256::from(number), 256);
        let rows = [
            ("log(string)", vec![text("100%")], "100%"),
            ("log(string,uint256)", vec![text("sum"), number(5)], "sum 5"),
            ("log(string,uint)", vec![text("%d of %s%%"), number(5)], "5 of %s%"),
            ("log(uint256,bool)", vec![number(5), DynSolValue::Bool(true)], "5 true"),
            ("log(string,string,uint256)", vec![text("%s!"), text("a"), number(16)], "a! 16"),
            ("log()", vec![], ""),
        ];
        for (signature, values, expected) in rows {
            assert_eq!(log(signature, &values).as_deref(), Some(expected), "{signature}");
        }
        assert_eq!(log("log(uint8)", &[number(5)]), None);
        assert_eq!(decode_console_log(&[1, 2]), None);
    }
}
