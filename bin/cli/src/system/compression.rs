//! Transparent decompression of gzip and zstd input.

use flate2::bufread::MultiGzDecoder;
use std::io::{self, BufRead, BufReader, Read};

/// Returns a reader that decompresses gzip or zstd input, and passes other input through. The
/// format is detected from the first bytes, not from a file name.
pub(crate) fn decompressing_reader(input: impl Read + 'static) -> io::Result<Box<dyn Read>> {
    let mut input = BufReader::new(input);
    Ok(match input.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(input)),
        // `pzstd` begins with a skippable frame.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            let mut decoder = zstd::Decoder::with_buffer(input)?;
            // `zstd --long=31` needs this window.
            decoder.window_log_max(31)?;
            Box::new(decoder)
        }
        _ => Box::new(input),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{Compression, read::GzEncoder};

    fn read(bytes: Vec<u8>) -> io::Result<String> {
        io::read_to_string(decompressing_reader(io::Cursor::new(bytes))?)
    }

    #[test]
    fn concatenated_compressed_streams_are_fully_read_and_verified() {
        let mut gzip = Vec::new();
        GzEncoder::new(&b"ab"[..], Compression::fast()).read_to_end(&mut gzip).unwrap();
        let skippable = vec![0x50, 0x2a, 0x4d, 0x18, 1, 0, 0, 0, 7];
        let parallel = [skippable, zstd::encode_all(&b"ab"[..], 1).unwrap()].concat();
        for bytes in [b"ab".to_vec(), gzip.clone(), parallel] {
            assert_eq!(read(bytes.repeat(2)).unwrap(), "abab");
        }
        let checksum = gzip.len() - 8;
        gzip[checksum] ^= 1;
        assert!(read(gzip).is_err());
    }
}
