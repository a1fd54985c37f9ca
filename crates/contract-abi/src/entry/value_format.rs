//! Formats ABI values and other on-chain text for a terminal.

use super::AbiParameter;
use alloy_dyn_abi::DynSolValue;
use alloy_primitives::hex;
use blockraft_primitives::escape_for_terminal;

/// Maximum number of characters that are printed of a text that a contract or its caller controls.
const PRINTED_TEXT_CHARS_MAX: usize = 1_000;

/// Shortens on-chain text, and escapes it for a terminal.
pub fn sanitize_for_terminal(text: &str) -> String {
    match text.char_indices().nth(PRINTED_TEXT_CHARS_MAX) {
        Some((end, _)) => escape_for_terminal(&text[..end]) + "…",
        None => escape_for_terminal(text),
    }
}

/// Formats an ABI value in Solidity's notation, with strings as they are.
pub fn format_abi_value(value: &DynSolValue) -> String {
    match value {
        DynSolValue::String(text) => text.clone(),
        value => format_value(&[], value),
    }
}

/// Formats values as `a: 1, b: 2`. A value whose parameter is absent or has no name stands alone.
pub(super) fn format_arguments(parameters: &[AbiParameter], values: &[DynSolValue]) -> String {
    let argument = |(index, value)| {
        let Some(parameter): Option<&AbiParameter> = parameters.get(index) else {
            return format_value(&[], value);
        };
        let is_hash = parameter.indexed
            && matches!(value, DynSolValue::FixedBytes(_, 32))
            && parameter.type_name != "bytes32";
        let prefix = if is_hash { "hash " } else { "" };
        let separator = if parameter.name.is_empty() { "" } else { ": " };
        let value = format_value(&parameter.components, value);
        format!("{}{separator}{prefix}{value}", parameter.name)
    };
    values.iter().enumerate().map(argument).collect::<Vec<_>>().join(", ")
}

/// Formats a value whose tuples have these components. Strings are quoted, so that they cannot pose
/// as further values.
fn format_value(components: &[AbiParameter], value: &DynSolValue) -> String {
    match value {
        DynSolValue::Bool(value) => value.to_string(),
        DynSolValue::Int(value, _) => value.to_string(),
        DynSolValue::Uint(value, _) => value.to_string(),
        DynSolValue::Address(address) => address.to_string(),
        DynSolValue::String(text) => format!("{text:?}"),
        DynSolValue::Bytes(bytes) => hex::encode_prefixed(bytes),
        DynSolValue::FixedBytes(word, size) => hex::encode_prefixed(&word[..*size]),
        DynSolValue::Function(function) => function.to_string(),
        DynSolValue::Array(values) | DynSolValue::FixedArray(values) => {
            let items: Vec<_> = values.iter().map(|item| format_value(components, item)).collect();
            format!("[{}]", items.join(", "))
        }
        DynSolValue::Tuple(values) | DynSolValue::CustomStruct { tuple: values, .. } => {
            format!("({})", format_arguments(components, values))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_output_neutralises_control_and_bidi_characters() {
        assert_eq!(sanitize_for_terminal("héllo 漢"), "héllo 漢");
        assert_eq!(
            sanitize_for_terminal("a\u{1b}[2Jb\r\nc\u{202e}d"),
            "a\\u{1b}[2Jb\\r\\nc\\u{202e}d"
        );
        assert_eq!(
            sanitize_for_terminal(&"x".repeat(2_000)).chars().count(),
            PRINTED_TEXT_CHARS_MAX + 1
        );
    }
}
