//! Request ids, which are echoed byte for byte.
//!
//! jsonrpsee's [`Id`] is null, a `u64` or a string, but clients also send negative and fractional
//! numbers. Such an id travels as a string of its JSON behind a marker, and is restored in the text
//! of the response. Strings with escapes travel in the same way, so no client's id can be mistaken
//! for a marked one.

use jsonrpsee::{MethodResponse, types::Id};
use serde_json::Deserializer;

const RAW_ID_MARKER: char = '\0';
/// The JSON text with which every JSON-RPC response starts, up to its id.
const RESPONSE_PREFIX: &str = r#"{"jsonrpc":"2.0","id":"#;
/// The JSON prefix of an id string that starts with [`RAW_ID_MARKER`].
const RAW_ID_JSON_PREFIX: &str = r#""\u0000"#;

/// Parses a request id from its JSON text; `None` for an object or array.
pub fn parse_request_id(json: &str) -> Option<Id<'_>> {
    if let Ok(number) = json.parse() {
        return Some(Id::Number(number));
    }
    match json.as_bytes() {
        [b'{' | b'[', ..] => None,
        b"null" => Some(Id::Null),
        [b'"', text @ .., b'"'] if !text.contains(&b'\\') => {
            Some(Id::Str(json[1..=text.len()].into()))
        }
        _ => Some(Id::Str(format!("{RAW_ID_MARKER}{json}").into())),
    }
}

/// Returns the text of a response, with its id as the client wrote it.
pub fn into_response_text(response: MethodResponse) -> String {
    restore_request_id(Box::<str>::from(response.into_json()).into_string())
}

/// Replaces the id in the text of a response with the id as the client wrote it.
pub fn restore_request_id(mut text: String) -> String {
    if let Some(rest) =
        text.strip_prefix(RESPONSE_PREFIX).filter(|rest| rest.starts_with(RAW_ID_JSON_PREFIX))
    {
        let mut values = Deserializer::from_str(rest).into_iter::<String>();
        let id = values.next().and_then(Result::ok).expect("the id is a JSON string");
        let end = RESPONSE_PREFIX.len() + values.byte_offset();
        text.replace_range(RESPONSE_PREFIX.len()..end, &id[RAW_ID_MARKER.len_utf8()..]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use jsonrpsee::ResponsePayload;

    #[test]
    fn request_ids_are_echoed_verbatim() {
        let numbers = ["0", "18446744073709551615", "18446744073709551616", "-1", "1.50", "1e3"];
        let others = ["null", "true", r#""""#, r#""é""#, r#""\u00e9\"""#, r#""\u0000-1""#];
        for json in numbers.into_iter().chain(others) {
            let response = MethodResponse::response(
                parse_request_id(json).unwrap(),
                ResponsePayload::success(7),
                999,
            );
            assert_eq!(
                into_response_text(response),
                format!(r#"{RESPONSE_PREFIX}{json},"result":7}}"#)
            );
        }
        assert_eq!((parse_request_id("{}"), parse_request_id("[1]")), (None, None));
    }
}
