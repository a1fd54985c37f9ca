//! Formats what contracts emit for a terminal: `console.log` calls, function names and revert
//! reasons.

mod abi;
mod call_decoder;

pub(super) use abi::format_revert_reason;
pub(super) use call_decoder::ConsoleLogInspector;

use alloy_primitives::{Selector, TxKind};
use revm::context::TxEnv;

/// Maximum number of characters that are printed of a text that a contract or its caller controls.
const PRINTED_TEXT_CHARS_MAX: usize = 1_000;

/// Formats a call as `eth_call deposit() to 0x… execution reverted: reason`.
pub(super) fn format_reverted_call(method: &str, tx: &TxEnv, output: &[u8]) -> String {
    let action = match (tx.kind, tx.data.first_chunk::<4>()) {
        (TxKind::Create, _) => "creation".to_owned(),
        (TxKind::Call(to), None) => format!("transfer to {to}"),
        (TxKind::Call(to), Some(selector)) => {
            format!("{} to {to}", format_function_selector(Selector::from(*selector)))
        }
    };
    format!("{method} {action} {}", format_revert_reason(output))
}

/// Returns the signature of a common function, and the selector of any other.
pub(super) fn format_function_selector(selector: Selector) -> String {
    abi::common_function_signature(selector).map_or_else(|| selector.to_string(), str::to_owned)
}

/// Sanitizes on-chain text for a terminal by escaping control and text-direction characters.
fn sanitize_for_terminal(text: &str) -> String {
    let is_harmful = |c: char| {
        c.is_control()
            || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
    };
    let mut sanitized = String::new();
    for (index, c) in text.chars().enumerate() {
        match c {
            _ if index == PRINTED_TEXT_CHARS_MAX => return sanitized + "…",
            c if is_harmful(c) => sanitized.extend(c.escape_default()),
            c => sanitized.push(c),
        }
    }
    sanitized
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::{Address, Bytes};

    #[test]
    fn reverted_call_is_described_by_its_method_function_target_and_reason() {
        let to = Address::ZERO;
        let deposit = abi::selector_of_signature("deposit()");
        for (kind, data, action) in [
            (TxKind::Call(to), deposit.to_vec(), format!("deposit() to {to}")),
            (TxKind::Call(to), vec![1, 2, 3, 4, 5], format!("0x01020304 to {to}")),
            (TxKind::Call(to), Vec::new(), format!("transfer to {to}")),
            (TxKind::Create, deposit.to_vec(), "creation".to_owned()),
        ] {
            let tx = TxEnv { kind, data: Bytes::from(data), ..TxEnv::default() };
            let text = format_reverted_call("eth_call", &tx, &[0xab; 4]);
            assert_eq!(text, format!("eth_call {action} execution reverted: 0xabababab"));
        }
    }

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
