//! Reads users' files that are compressed with gzip or zstd, and names other archives. The format
//! is detected from the first bytes, not from a file name.

use flate2::bufread::GzDecoder;
use std::{
    fmt,
    io::{self, BufRead, BufReader, Chain, Cursor, Read},
};

/// The number of bytes that identify every known format. tar's signature is the last to begin.
const SIGNATURE_BYTES: u64 = 265;
const TAR_SIGNATURE_OFFSET: usize = 257;
const INPUT_BUFFER_BYTES: usize = 64 << 10;
/// The base-2 logarithm of the window that `zstd --long=31` needs.
const ZSTD_WINDOW_LOG_MAX: u32 = 31;

/// The reason why the content of a compressed file or an archive cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompressionError {
    /// The file is compressed in a format other than gzip and zstd.
    #[error("the file is compressed with {format}: unpack it first (gzip and zstd are read)")]
    UnsupportedCompression {
        /// The name of the format.
        format: &'static str,
    },
    /// The file is an archive, which may hold several files.
    #[error("the file is a {format} archive: unpack it first")]
    Archive {
        /// The name of the format.
        format: &'static str,
    },
    /// The decompressed content is an archive, or is compressed again.
    #[error("the file is compressed with {outer}, and holds {inner} data: unpack it first")]
    Nested {
        /// The name of the file's format.
        outer: &'static str,
        /// The name of the content's format.
        inner: &'static str,
    },
    /// The file cannot be decompressed without the dictionary that it was compressed with.
    #[error(
        "the file is compressed with zstd and a dictionary: unpack it first, with `zstd -d -D \
         DICTIONARY`"
    )]
    MissingDictionary,
    /// Decompression would need more memory than the reader allows.
    #[error(
        "the file is compressed with zstd and a window that needs too much memory: compress it \
         again without `--long`"
    )]
    WindowTooLarge,
    /// The file ends within its compressed data.
    #[error("the file is compressed with {format}, and is truncated: copy or download it again")]
    Truncated {
        /// The name of the format.
        format: &'static str,
    },
    /// The compressed data is malformed, or does not match its checksum.
    #[error(
        "the file is compressed with {format}, and is damaged ({problem}): copy or download it \
         again"
    )]
    Damaged {
        /// The name of the format.
        format: &'static str,
        /// The decoder's description of the damage.
        problem: String,
    },
}

/// Streams the content of a file: gzip and zstd are decompressed, and a plain file passes through.
/// Errors of the format are I/O errors that wrap a [`CompressionError`].
pub struct DecompressingReader<R> {
    content: PeekedReader<Decoder<R>>,
}

/// A reader whose first bytes have been read, and are returned again.
type PeekedReader<R> = Chain<Cursor<Vec<u8>>, R>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum FileFormat {
    Gzip,
    Zstd { has_dictionary: bool },
    OtherCompression(&'static str),
    Tar,
    OtherArchive(&'static str),
}

enum Decoder<R> {
    Plain(PeekedReader<R>),
    /// The decoder of the current member; `None` after the last one.
    Gzip(Option<Box<GzDecoder<BufReader<PeekedReader<R>>>>>),
    Zstd(zstd::Decoder<'static, BufReader<PeekedReader<R>>>),
    /// Decompression has failed, and every further read reports that.
    Failed(CompressionError),
}

impl<R: Read> DecompressingReader<R> {
    /// Detects the format of a file that must not be an archive.
    pub fn new(input: R) -> io::Result<Self> {
        Self::open(input, None, ZSTD_WINDOW_LOG_MAX)
    }

    /// Detects the format as [`Self::new`] does, but limits the window that zstd holds in memory.
    pub fn with_window(input: R, window_bytes_max: u64) -> io::Result<Self> {
        Self::open(input, None, window_bytes_max.ilog2())
    }

    /// Detects the format of a file whose content may be a tar archive.
    pub fn allowing_tar(input: R) -> io::Result<Self> {
        Self::open(input, Some(FileFormat::Tar), ZSTD_WINDOW_LOG_MAX)
    }

    /// Returns whether the content differs from the file's bytes.
    pub fn is_compressed(&self) -> bool {
        !matches!(self.content.get_ref().1, Decoder::Plain(_))
    }

    /// Reads the rest of a compressed file, and returns its damage, if any. The checksum comes
    /// last, so a parser meets the wrong content first.
    pub fn find_damage(&mut self) -> Option<CompressionError> {
        if !self.is_compressed() {
            return None;
        }
        io::copy(self, &mut io::sink()).err()?.downcast().ok()
    }

    fn open(input: R, allowed: Option<FileFormat>, window_log_max: u32) -> io::Result<Self> {
        let (outer, input) = peek_format(input)?;
        let buffered = |input| BufReader::with_capacity(INPUT_BUFFER_BYTES, input);
        let decoder = match outer {
            None => Decoder::Plain(input),
            Some(_) if outer == allowed => Decoder::Plain(input),
            Some(FileFormat::Gzip) => {
                Decoder::Gzip(Some(Box::new(GzDecoder::new(buffered(input)))))
            }
            Some(FileFormat::Zstd { has_dictionary: false }) => {
                // The decoder enforces the limit too, but reports it as damage.
                let start = input.get_ref().0.get_ref();
                if zstd_window_bytes(start).is_some_and(|bytes| bytes > 1 << window_log_max) {
                    return Err(CompressionError::WindowTooLarge.into());
                }
                let mut decoder = zstd::Decoder::with_buffer(buffered(input))?;
                decoder.window_log_max(window_log_max)?;
                Decoder::Zstd(decoder)
            }
            Some(FileFormat::Zstd { has_dictionary: true }) => {
                return Err(CompressionError::MissingDictionary.into());
            }
            Some(FileFormat::OtherCompression(format)) => {
                return Err(CompressionError::UnsupportedCompression { format }.into());
            }
            Some(archive) => {
                return Err(CompressionError::Archive { format: archive.name() }.into());
            }
        };

        let (inner, content) = peek_format(decoder)?;
        if let Some((outer, inner)) = outer.zip(inner)
            && Some(inner) != allowed
        {
            return Err(
                CompressionError::Nested { outer: outer.name(), inner: inner.name() }.into()
            );
        }
        Ok(Self { content })
    }
}

impl<R: Read> Read for DecompressingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.content.read(buffer)
    }
}

impl<R> fmt::Debug for DecompressingReader<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DecompressingReader").finish_non_exhaustive()
    }
}

impl From<CompressionError> for io::Error {
    fn from(error: CompressionError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Reads the whole content of a file that may be compressed.
///
/// # Errors
/// Content of more than `bytes_max` bytes gives an error of the kind `FileTooLarge`.
pub fn read_file_content(input: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut content = DecompressingReader::new(input)?;
    let mut bytes = Vec::new();
    if content.by_ref().take(bytes_max + 1).read_to_end(&mut bytes)? as u64 > bytes_max {
        let state = if content.is_compressed() { " when unpacked" } else { "" };
        let problem = format!("it is larger than {} MiB{state}", bytes_max >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    Ok(bytes)
}

impl FileFormat {
    fn detect(start: &[u8]) -> Option<Self> {
        let tar_signature = start.get(TAR_SIGNATURE_OFFSET..).unwrap_or_default();
        let is_tar = tar_signature.starts_with(b"ustar\x0000") || tar_signature == b"ustar  \0";
        Some(match start {
            [0x1f, 0x8b, ..] => Self::Gzip,
            [0x28, 0xb5, 0x2f, 0xfd, rest @ ..] => {
                Self::Zstd { has_dictionary: rest.first().is_some_and(|flags| flags & 0b11 != 0) }
            }
            // `pzstd` begins with a skippable frame.
            [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Self::Zstd { has_dictionary: false },
            [0xfd, b'7', b'z', b'X', b'Z', ..] => Self::OtherCompression("xz"),
            [0x04, 0x22, 0x4d, 0x18, ..] | [0x02, 0x21, 0x4c, 0x18, ..] => {
                Self::OtherCompression("lz4")
            }
            [0x5d, 0, 0, ..] => Self::OtherCompression("lzma"),
            [0x1f, 0x9d, ..] => Self::OtherCompression("Unix compress"),
            [0x78, 0x01 | 0x9c | 0xda, ..] => Self::OtherCompression("zlib"),
            [0xff, 6, 0, 0, b's', b'N', ..] => Self::OtherCompression("snappy"),
            [0x89, b'L', b'Z', b'O', ..] => Self::OtherCompression("lzop"),
            [b'L', b'Z', b'I', b'P', 1, ..] => Self::OtherCompression("lzip"),
            [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] | [b'P', b'K', 7, 8, ..] => {
                Self::OtherArchive("zip")
            }
            [b'7', b'z', 0xbc, 0xaf, ..] => Self::OtherArchive("7z"),
            [b'R', b'a', b'r', b'!', 0x1a, ..] => Self::OtherArchive("rar"),
            _ if is_tar => Self::Tar,
            [b'B', b'Z', b'h', b'1'..=b'9', ..] => Self::OtherCompression("bzip2"),
            _ => return None,
        })
    }

    fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd { .. } => "zstd",
            Self::Tar => "tar",
            Self::OtherCompression(name) | Self::OtherArchive(name) => name,
        }
    }
}

/// Returns the window of the zstd frame that begins with these bytes (RFC 8878, 3.1.1.1.2).
fn zstd_window_bytes(start: &[u8]) -> Option<u64> {
    const SINGLE_SEGMENT_FLAG: u8 = 0x20;
    let &[0x28, 0xb5, 0x2f, 0xfd, flags, descriptor, ..] = start else { return None };
    if flags & SINGLE_SEGMENT_FLAG != 0 {
        return zstd::zstd_safe::get_frame_content_size(start).ok().flatten();
    }
    let base = 1_u64 << (10 + (descriptor >> 3));
    Some(base + base / 8 * u64::from(descriptor & 7))
}

/// Detects the format of a stream, and returns the stream from its first byte.
fn peek_format<R: Read>(mut input: R) -> io::Result<(Option<FileFormat>, PeekedReader<R>)> {
    let mut start = Vec::new();
    input.by_ref().take(SIGNATURE_BYTES).read_to_end(&mut start)?;
    Ok((FileFormat::detect(&start), Cursor::new(start).chain(input)))
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (format, result) = match self {
            Self::Plain(input) => return input.read(buffer),
            Self::Failed(error) => return Err(error.clone().into()),
            _ if buffer.is_empty() => return Ok(0),
            Self::Gzip(member) => ("gzip", read_gzip_members(member, buffer)),
            Self::Zstd(decoder) => ("zstd", decoder.read(buffer)),
        };
        let failure = match result {
            // An error of the operating system says nothing about the data.
            Err(error) if error.raw_os_error().is_none() => match error.kind() {
                io::ErrorKind::UnexpectedEof => CompressionError::Truncated { format },
                _ => CompressionError::Damaged { format, problem: error.to_string() },
            },
            result => return result,
        };
        *self = Self::Failed(failure.clone());
        Err(failure.into())
    }
}

/// Reads from concatenated gzip members. Zeros and white space after a member are skipped, because
/// block devices and shells append them.
fn read_gzip_members<R: BufRead>(
    member: &mut Option<Box<GzDecoder<R>>>,
    buffer: &mut [u8],
) -> io::Result<usize> {
    while let Some(decoder) = member {
        let len = decoder.read(buffer)?;
        if len > 0 {
            return Ok(len);
        }

        let has_next = skip_padding(decoder.get_mut())?;
        let finished = member.take().filter(|_| has_next);
        *member = finished.map(|decoder| Box::new(GzDecoder::new(decoder.into_inner())));
    }
    Ok(0)
}

/// Skips zeros and white space, and returns whether other bytes follow.
fn skip_padding(input: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let bytes = input.fill_buf()?;
        let is_padding = |byte: &&u8| **byte == 0 || byte.is_ascii_whitespace();
        let padding_len = bytes.iter().take_while(is_padding).count();
        if padding_len == 0 {
            return Ok(!bytes.is_empty());
        }
        input.consume(padding_len);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{Compression, read::GzEncoder};

    type Compressor = fn(&[u8]) -> Vec<u8>;
    const COMPRESSORS: [(&str, Compressor); 2] = [("gzip", gzip), ("zstd", zstd_with_checksum)];

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut packed = Vec::new();
        GzEncoder::new(bytes, Compression::fast()).read_to_end(&mut packed).unwrap();
        packed
    }

    fn zstd_with_checksum(bytes: &[u8]) -> Vec<u8> {
        let mut compressor = zstd::bulk::Compressor::new(1).unwrap();
        compressor.set_parameter(zstd::zstd_safe::CParameter::ChecksumFlag(true)).unwrap();
        compressor.compress(bytes).unwrap()
    }

    fn numbers() -> Vec<u8> {
        (0..200).flat_map(|number| format!("{number} ").into_bytes()).collect()
    }

    /// Reads a file whose first byte arrives alone, as it may from a pipe.
    fn read(file: &[u8]) -> Result<Vec<u8>, CompressionError> {
        let (first, rest) = file.split_at(file.len().min(1));
        read_file_content(first.chain(rest), 1 << 20).map_err(|error| error.downcast().unwrap())
    }

    #[test]
    fn concatenated_streams_are_read_to_their_end() {
        let content = numbers();
        let skippable = vec![0x50, 0x2a, 0x4d, 0x18, 1, 0, 0, 0, 7];
        for file in [
            content.clone(),
            gzip(&content),
            [gzip(b""), gzip(&content), b"\0\0\r\n".to_vec()].concat(),
            zstd_with_checksum(&content),
            [skippable, zstd_with_checksum(&content)].concat(),
        ] {
            assert_eq!(read(&file), Ok(content.clone()));
            assert_eq!(read(&file.repeat(3)), Ok(content.repeat(3)));
        }
        assert_eq!(read(b""), Ok(Vec::new()));
    }

    #[test]
    fn file_that_is_cut_at_any_byte_is_reported_as_truncated() {
        for (format, compress) in COMPRESSORS {
            let member = compress(&numbers());
            let file = member.repeat(2);
            for len in (4..file.len()).filter(|len| *len != member.len()) {
                let expected = Err(CompressionError::Truncated { format });
                assert_eq!(read(&file[..len]), expected, "{len} bytes");
            }
        }
    }

    #[test]
    fn damage_is_found_after_the_content_and_reported_again() {
        for (format, compress) in COMPRESSORS {
            let mut file = [compress(&numbers()), compress(b"end")].concat();
            *file.last_mut().unwrap() ^= 1;
            let mut reader = DecompressingReader::new(&file[..]).unwrap();
            let damage = reader.find_damage().unwrap();
            assert!(damage.to_string().contains(&format!("{format}, and is damaged")), "{damage}");
            assert_eq!(reader.find_damage(), Some(damage));
        }
    }

    #[test]
    fn other_formats_are_named_also_inside_gzip_and_zstd() {
        let tar = |signature: &[u8]| [&[b'a'; 257][..], signature, &[0; 300]].concat();
        for (file, format) in [
            (b"\xfd7zXZ\0".to_vec(), "xz"),
            (b"BZh91AY&SY".to_vec(), "bzip2"),
            (b"\x04\x22\x4d\x18".to_vec(), "lz4"),
            (b"\x5d\0\0\x80\0".to_vec(), "lzma"),
            (b"PK\x03\x04".to_vec(), "zip"),
            (b"7z\xbc\xaf\x27\x1c".to_vec(), "7z"),
            (b"Rar!\x1a\x07".to_vec(), "rar"),
            (b"\x28\xb5\x2f\xfd\x03".to_vec(), "zstd"),
            (tar(b"ustar\x0000"), "tar"),
            (tar(b"ustar  \0"), "tar"),
        ] {
            let text = read(&file).unwrap_err().to_string();
            assert!(text.contains(&format!(" {format}")), "{text}");
            assert!(text.contains("unpack it first"), "{text}");
            for (outer, compress) in COMPRESSORS {
                let packed = compress(&file);
                assert_eq!(read(&packed), Err(CompressionError::Nested { outer, inner: format }));
                assert_eq!(DecompressingReader::allowing_tar(&packed[..]).is_ok(), format == "tar");
            }
            assert_eq!(DecompressingReader::allowing_tar(&file[..]).is_ok(), format == "tar");
        }
        let text = [&[b'#'; 256][..], b"mustard and cress"].concat();
        assert_eq!(read(&text), Ok(text));
    }

    #[test]
    fn limit_applies_to_the_unpacked_size() {
        let limit = 1 << 20;
        for (_, compress) in COMPRESSORS {
            assert_eq!(read(&compress(&vec![b' '; limit])).unwrap().len(), limit);
            let file = compress(&vec![b' '; limit + 1]);
            let error = read_file_content(&file[..], limit as u64).unwrap_err();
            assert_eq!(error.to_string(), "it is larger than 1 MiB when unpacked");
        }
        let error = read_file_content(io::repeat(b' '), limit as u64).unwrap_err();
        assert_eq!(error.to_string(), "it is larger than 1 MiB");
    }
}
