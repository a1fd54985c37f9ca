//! Text from outside the program. Decodes user-written files (UTF-8, or UTF-16 as Windows tools
//! save it, with or without a byte-order mark), and escapes text for a terminal or a page.

use crate::read_file_content;
use std::{
    borrow::Cow,
    io::{self, BufRead, Cursor, Read},
};

/// The number of bytes of UTF-16 that are converted at once.
const UTF16_CHUNK_BYTES: u64 = 64 << 10;

/// An error in decoding a text file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextDecodeError {
    /// The file is not valid UTF-8 and is not marked as another encoding.
    #[error("line {line} is not UTF-8: save the file as UTF-8")]
    InvalidUtf8 {
        /// The line number, starting at 1.
        line: usize,
    },
    /// The file is malformed UTF-16.
    #[error("the file has a UTF-16 byte order mark but is not valid UTF-16: save it as UTF-8")]
    InvalidUtf16,
    /// The file is UTF-32, which is not supported.
    #[error("the file is UTF-32: save it as UTF-8")]
    UnsupportedUtf32,
}

/// Escapes the control characters in text from another machine, so that a terminal displays them
/// instead of interpreting them.
pub fn escape_for_terminal(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        // These are invisible, break a line, or reorder the rest of it.
        let is_format_character = matches!(
            c,
            '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
        );
        if c.is_control() || is_format_character {
            escaped.extend(c.escape_default())
        } else {
            escaped.push(c)
        }
    }
    escaped
}

/// Escapes text for an element or a double-quoted attribute of HTML and SVG.
pub fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// Decodes a file's text, detecting the encoding from its first bytes. A byte-order mark is
/// removed.
///
/// # Errors
/// Returns [`TextDecodeError`] if the bytes are not valid in the detected encoding.
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, TextDecodeError> {
    match detect_encoding(bytes)? {
        (Some(decode_unit), rest) => decode_utf16_text(rest, decode_unit),
        (None, rest) => decode_utf8_text(rest),
    }
}

/// Reads the whole text of a file that may be compressed. `bytes_max` limits its unpacked size.
pub fn read_file_text(input: impl Read, bytes_max: u64) -> io::Result<String> {
    let bytes = read_file_content(input, bytes_max)?;
    let text =
        decode_text(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(text.into_owned())
}

/// Returns a reader of the text that [`decode_text`] would produce. The file may be larger than
/// memory. Decoding errors are I/O errors that wrap a [`TextDecodeError`].
pub fn decoding_text_reader<'a>(mut bytes: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut start = Vec::new();
    bytes.by_ref().take(4).read_to_end(&mut start)?;
    let (utf16, rest) = detect_encoding(&start).map_err(io::Error::other)?;
    let bytes = Cursor::new(rest.to_vec()).chain(bytes);
    Ok(match utf16 {
        Some(decode_unit) => Box::new(Utf16Reader { bytes, decode_unit, text: Cursor::default() }),
        None => Box::new(Utf8ValidatingReader { bytes, line: 1, incomplete_char: Vec::new() }),
    })
}

/// Decodes a code unit of UTF-16 in one byte order.
type Utf16UnitDecoder = fn([u8; 2]) -> u16;

/// Returns the byte order of UTF-16 or `None` for UTF-8, and the bytes after a byte-order mark.
fn detect_encoding(bytes: &[u8]) -> Result<(Option<Utf16UnitDecoder>, &[u8]), TextDecodeError> {
    match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err(TextDecodeError::UnsupportedUtf32),
        [0xff, 0xfe, rest @ ..] => Ok((Some(u16::from_le_bytes), rest)),
        [0xfe, 0xff, rest @ ..] => Ok((Some(u16::from_be_bytes), rest)),
        // No file that we read begins with a character beyond Latin-1, nor holds a zero byte in
        // UTF-8.
        [first, 0, ..] if *first != 0 => Ok((Some(u16::from_le_bytes), bytes)),
        [0, second, ..] if *second != 0 => Ok((Some(u16::from_be_bytes), bytes)),
        [0xef, 0xbb, 0xbf, rest @ ..] => Ok((None, rest)),
        _ => Ok((None, bytes)),
    }
}

/// Converts UTF-16 to UTF-8, one chunk at a time.
struct Utf16Reader<R> {
    bytes: R,
    decode_unit: Utf16UnitDecoder,
    text: Cursor<String>,
}

impl<R: Read> Read for Utf16Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.text.fill_buf()?.is_empty() {
            let mut chunk = Vec::new();
            self.bytes.by_ref().take(UTF16_CHUNK_BYTES).read_to_end(&mut chunk)?;
            // A surrogate pair stays in one chunk.
            if let Some(0xd800..0xdc00) = chunk.last_chunk().copied().map(self.decode_unit) {
                self.bytes.by_ref().take(2).read_to_end(&mut chunk)?;
            }
            let text = decode_utf16_text(&chunk, self.decode_unit).map_err(io::Error::other)?;
            self.text = Cursor::new(text.into_owned());
        }
        self.text.read(buffer)
    }
}

/// A pass-through reader that fails at the first chunk that is not valid UTF-8.
struct Utf8ValidatingReader<R> {
    bytes: R,
    line: usize,
    /// The first bytes of a character that continues in the next read.
    incomplete_char: Vec<u8>,
}

impl<R: Read> Read for Utf8ValidatingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.bytes.read(buffer)?;
        self.incomplete_char.extend_from_slice(&buffer[..len]);
        let error = std::str::from_utf8(&self.incomplete_char).err();
        let valid_len = error.map_or(self.incomplete_char.len(), |error| error.valid_up_to());
        self.line +=
            self.incomplete_char[..valid_len].iter().filter(|byte| **byte == b'\n').count();
        self.incomplete_char.drain(..valid_len);
        if error.is_some_and(|error| len == 0 || error.error_len().is_some()) {
            return Err(io::Error::other(TextDecodeError::InvalidUtf8 { line: self.line }));
        }
        Ok(len)
    }
}

fn decode_utf8_text(bytes: &[u8]) -> Result<Cow<'_, str>, TextDecodeError> {
    std::str::from_utf8(bytes).map(Cow::Borrowed).map_err(|error| {
        let before = &bytes[..error.valid_up_to()];
        TextDecodeError::InvalidUtf8 {
            line: 1 + before.iter().filter(|byte| **byte == b'\n').count(),
        }
    })
}

fn decode_utf16_text(
    bytes: &[u8],
    unit_from_bytes: Utf16UnitDecoder,
) -> Result<Cow<'_, str>, TextDecodeError> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let units = pairs.iter().map(|pair| unit_from_bytes(*pair));
    let text: Result<String, _> = char::decode_utf16(units).collect();
    text.ok().map(Cow::Owned).filter(|_| rest.is_empty()).ok_or(TextDecodeError::InvalidUtf16)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes the bytes at once, and checks that reading them in any two pieces gives the same.
    fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, TextDecodeError> {
        let whole = super::decode_text(bytes);
        for (first, second) in (0..=bytes.len()).map(|at| bytes.split_at(at)) {
            let text = decoding_text_reader(first.chain(second)).and_then(io::read_to_string);
            let text = text.map(Cow::Owned).map_err(|error| error.downcast().unwrap());
            assert_eq!(text, whole);
        }
        whole
    }

    #[test]
    fn text_encoding_is_detected_from_the_leading_bytes() {
        let text = "{ \"é\": 1 }\n";
        let units = || text.encode_utf16();
        let little: Vec<u8> = units().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = units().flat_map(u16::to_be_bytes).collect();
        for bytes in [
            text.as_bytes().to_vec(),
            [&[0xef, 0xbb, 0xbf], text.as_bytes()].concat(),
            [&[0xff, 0xfe], &little[..]].concat(),
            [&[0xfe, 0xff], &big[..]].concat(),
            little,
            big,
        ] {
            assert_eq!(decode_text(&bytes).as_deref(), Ok(text), "{bytes:x?}");
        }
        assert_eq!(decode_text(&[]).as_deref(), Ok(""));
    }

    #[test]
    fn surrogate_pairs_survive_the_boundaries_of_chunks() {
        for start in ["a", "ab"] {
            let text = start.to_owned() + &"\u{1f600}".repeat(UTF16_CHUNK_BYTES as usize);
            for encode in [u16::to_le_bytes, u16::to_be_bytes] {
                let bytes: Vec<u8> = text.encode_utf16().flat_map(encode).collect();
                assert!(
                    decoding_text_reader(&bytes[..]).and_then(io::read_to_string).unwrap() == text
                );
            }
        }
    }

    #[test]
    fn non_text_input_is_rejected_with_a_hint() {
        for (bytes, error) in [
            (&b"a\nb\xe9"[..], TextDecodeError::InvalidUtf8 { line: 2 }),
            (&[0xff, 0xfe, b'a'], TextDecodeError::InvalidUtf16),
            (&[0xff, 0xfe, 0, 0xd8], TextDecodeError::InvalidUtf16),
            (&[0xff, 0xfe, 0, 0, b'a', 0, 0, 0], TextDecodeError::UnsupportedUtf32),
        ] {
            assert_eq!(decode_text(bytes), Err(error), "{bytes:x?}");
        }
    }

    #[test]
    fn terminal_text_escapes_exactly_the_control_and_format_characters() {
        let ranges = [
            0..=0x1f,
            0x7f..=0x9f,
            0x200b..=0x200f,
            0x2028..=0x202e,
            0x2060..=0x206f,
            0xfeff..=0xfeff,
        ];
        for c in char::MIN..=char::MAX {
            let code = u32::from(c);
            let expected = match c {
                '\t' => r"\t".to_owned(),
                '\n' => r"\n".to_owned(),
                '\r' => r"\r".to_owned(),
                _ if ranges.iter().any(|range| range.contains(&code)) => format!("\\u{{{code:x}}}"),
                _ => c.to_string(),
            };
            assert_eq!(escape_for_terminal(&c.to_string()), expected);
        }
    }

    #[test]
    fn html_text_escapes_exactly_the_markup_characters() {
        let changed: String = (char::MIN..=char::MAX)
            .filter(|c| escape_html(&c.to_string()) != c.to_string())
            .collect();
        assert_eq!(changed, "\"&<>");
        assert_eq!(escape_html("\"&<>&lt;"), "&quot;&amp;&lt;&gt;&amp;lt;");
    }
}
