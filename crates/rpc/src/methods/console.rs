//! Formats what contracts emit for a terminal: `console.log` calls, function names and revert reasons.

mod abi;
mod logs;

pub(super) use abi::{function_name, revert_reason};
pub(super) use logs::ConsoleLogs;

/// Characters of a text that a contract or its caller chose.
const TEXT_LEN_MAX: usize = 1_000;

/// Sanitizes on-chain text for a terminal by escaping control and text-direction characters.
fn sanitize(text: &str) -> String {
    let is_harmful = |c: char| {
        c.is_control()
            || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
    };
    let mut plain = String::new();
    for (index, c) in text.chars().enumerate() {
        match c {
            _ if index == TEXT_LEN_MAX => return plain + "…",
            c if is_harmful(c) => plain.extend(c.escape_default()),
            c => plain.push(c),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_output_neutralises_control_and_bidi_characters() {
        assert_eq!(sanitize("héllo 漢"), "héllo 漢");
        assert_eq!(sanitize("a\u{1b}[2Jb\r\nc\u{202e}d"), "a\\u{1b}[2Jb\\r\\nc\\u{202e}d");
        assert_eq!(sanitize(&"x".repeat(2_000)).chars().count(), TEXT_LEN_MAX + 1);
    }
}
