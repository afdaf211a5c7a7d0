//! The format of a backup file: a header, then encrypted frames.
//!
//! The header contains the format version, the key derivation parameters and a key check value.
//! With the check value, the reader can tell whether the key is wrong or the file is corrupt.
//!
//! The reader can detect every changed, missing, repeated or reordered frame. Each frame is
//! encrypted with AES-256-GCM, and each file has its own key. The nonce is the frame number. The
//! authentication tag of each frame also protects the file header. A flag marks the last frame.

use std::io::{ErrorKind, Read, Write};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use zeroize::Zeroizing;

use super::key::{DerivedKey, SALT_LEN};

const MAGIC: &[u8; 8] = b"skepbkup";

/// Format version of new files. Files with an older version can still be read.
const VERSION: u32 = 1;

/// Length of the header in bytes. Its fields are, in order: magic bytes, version, CRC of these two
/// fields, number of hash rounds, salt, key check value, CRC of all previous bytes.
const HEADER_LEN: usize = 72;

/// Maximum size of a frame in bytes. A frame contains one part of the backup, and every part is
/// smaller than this limit.
const FRAME_LEN_MAX: usize = 80 << 20;

/// Maximum number of hash rounds in a header. Without this limit, a damaged or forged header could
/// keep this program busy for many minutes.
const ROUNDS_MAX: u32 = 10_000_000;

/// Why a backup file cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum BackupFileError {
    /// The file does not begin with the magic bytes.
    #[error("the file is not a skep backup")]
    NotABackup,
    /// The file has a format version that this program does not know.
    #[error("the file was written by a newer version of skep (format {0}); use that version or a newer one")]
    NewerVersion(u32),
    /// The given key is not the key of this file.
    #[error("the key does not match this backup")]
    WrongKey,
    /// A part of the file was changed.
    #[error("the file is damaged near byte {0}")]
    Damaged(u64),
    /// The end of the file is missing.
    #[error("the file is truncated: the data after byte {0} is missing")]
    Truncated(u64),
    /// The disk returned an error.
    #[error("the file cannot be read")]
    Read(#[source] std::io::Error),
}

/// Header of a backup file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileHeader {
    /// Number of hash rounds in the key derivation.
    pub(super) rounds: u32,
    /// Salt of the key derivation.
    pub(super) salt: [u8; SALT_LEN],
    /// Key check value, which shows whether the user has given the correct key.
    pub(super) check: [u8; 16],
}

impl FileHeader {
    fn encode(&self) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..12]);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.rounds.to_le_bytes());
        bytes[20..52].copy_from_slice(&self.salt);
        bytes[52..68].copy_from_slice(&self.check);
        let crc = crc32fast::hash(&bytes[..68]);
        bytes[68..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Reads the header from the beginning of the file.
    ///
    /// # Errors
    /// If the file is not a backup, has a newer format, or is damaged.
    pub(super) fn read(from: &mut impl Read) -> Result<Self, BackupFileError> {
        let mut bytes = [0; HEADER_LEN];
        let len = fill(from, &mut bytes)?;
        let word = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
        if len < 16 || bytes[..8] != *MAGIC {
            return Err(BackupFileError::NotABackup);
        }
        if word(12) != crc32fast::hash(&bytes[..12]) {
            return Err(BackupFileError::Damaged(8));
        }
        if word(8) > VERSION {
            return Err(BackupFileError::NewerVersion(word(8)));
        }
        if len < HEADER_LEN {
            return Err(BackupFileError::Truncated(len as u64));
        }
        if word(68) != crc32fast::hash(&bytes[..68]) || !(1..=ROUNDS_MAX).contains(&word(16)) {
            return Err(BackupFileError::Damaged(16));
        }
        let part = |from: usize, to: usize| &bytes[from..to];
        Ok(Self {
            rounds: word(16),
            salt: part(20, 52).try_into().expect("32 bytes"),
            check: part(52, 68).try_into().expect("16 bytes"),
        })
    }
}

/// Encrypts frames and writes them.
pub(super) struct FrameWriter<W> {
    to: W,
    key: LessSafeKey,
    header: [u8; HEADER_LEN],
    ordinal: u64,
}

impl<W: Write> FrameWriter<W> {
    /// Writes the header of the file.
    pub(super) fn begin(mut to: W, header: &FileHeader, key: &DerivedKey) -> std::io::Result<Self> {
        let header = header.encode();
        to.write_all(&header)?;
        Ok(Self { to, key: cipher(key), header, ordinal: 0 })
    }

    /// Encrypts and writes one frame.
    pub(super) fn add(&mut self, content: &[u8], is_last: bool) -> std::io::Result<()> {
        let mut body = Vec::with_capacity(content.len() + 1 + AES_256_GCM.tag_len());
        body.push(u8::from(is_last));
        body.extend_from_slice(content);
        if body.len() + AES_256_GCM.tag_len() > FRAME_LEN_MAX {
            return Err(std::io::Error::new(ErrorKind::FileTooLarge, "an object is too large for a backup"));
        }
        self.key
            .seal_in_place_append_tag(nonce(self.ordinal), Aad::from(&self.header), &mut body)
            .expect("a frame is far shorter than what GCM takes");
        self.ordinal += 1;
        self.to.write_all(&u32::try_from(body.len()).expect("a frame is at most 80 MiB").to_le_bytes())?;
        self.to.write_all(&body)
    }

    /// Returns the inner writer. Call this after the last frame was added.
    pub(super) fn finish(self) -> W {
        self.to
    }
}

/// Reads and decrypts frames.
pub(super) struct FrameReader<R> {
    from: R,
    key: LessSafeKey,
    header: [u8; HEADER_LEN],
    ordinal: u64,
    offset: u64,
    ended: bool,
}

impl<R: Read> FrameReader<R> {
    /// Creates a frame reader. The caller must first read the file header from the input. The
    /// caller must then derive `key` with the salt from that header.
    ///
    /// # Errors
    /// If the key does not match the header.
    pub(super) fn begin(from: R, header: &FileHeader, key: &DerivedKey) -> Result<Self, BackupFileError> {
        if key.check != header.check {
            return Err(BackupFileError::WrongKey);
        }
        let header = header.encode();
        Ok(Self { from, key: cipher(key), header, ordinal: 0, offset: HEADER_LEN as u64, ended: false })
    }

    /// Returns the next frame, or `None` after the last one.
    ///
    /// # Errors
    /// If the frame was changed or is missing.
    pub(super) fn next(&mut self) -> Result<Option<Zeroizing<Vec<u8>>>, BackupFileError> {
        let mut len = [0; 4];
        let read = fill(&mut self.from, &mut len)?;
        if self.ended {
            return if read == 0 { Ok(None) } else { Err(BackupFileError::Damaged(self.offset)) };
        }
        let len = match read {
            4 => u32::from_le_bytes(len) as usize,
            _ => return Err(BackupFileError::Truncated(self.offset)),
        };
        if !(1..=FRAME_LEN_MAX).contains(&len) {
            return Err(BackupFileError::Damaged(self.offset));
        }
        let mut body = Zeroizing::new(Vec::new());
        let taken = (&mut self.from).take(len as u64).read_to_end(&mut body).map_err(BackupFileError::Read)?;
        if taken < len {
            return Err(BackupFileError::Truncated(self.offset));
        }
        let opened = self.key.open_in_place(nonce(self.ordinal), Aad::from(&self.header), &mut body);
        let plain = opened.map_err(|_| BackupFileError::Damaged(self.offset))?.len();
        body.truncate(plain);
        self.ordinal += 1;
        self.offset += 4 + len as u64;
        self.ended = match body.first() {
            Some(0) => false,
            Some(1) => true,
            _ => return Err(BackupFileError::Damaged(self.offset)),
        };
        body.remove(0);
        Ok(Some(body))
    }
}

fn cipher(key: &DerivedKey) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &*key.key).expect("the key has the cipher's length"))
}

fn nonce(ordinal: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&ordinal.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Reads until the buffer is full or the input ends. Returns the number of bytes that were read.
fn fill(from: &mut impl Read, buffer: &mut [u8]) -> Result<usize, BackupFileError> {
    let mut len = 0;
    while len < buffer.len() {
        match from.read(&mut buffer[len..]) {
            Ok(0) => break,
            Ok(more) => len += more,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(BackupFileError::Read(error)),
        }
    }
    Ok(len)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::key::{Secret, derive};
    use super::*;

    fn key(text: &str, salt: u8) -> DerivedKey {
        derive(&Secret::new(text), &[salt; SALT_LEN], 1)
    }

    fn written(frames: &[&[u8]]) -> Vec<u8> {
        let key = key("a secret of some length", 7);
        let header = FileHeader { rounds: 1, salt: [7; SALT_LEN], check: key.check };
        let mut writer = FrameWriter::begin(Vec::new(), &header, &key).unwrap();
        for (place, frame) in frames.iter().enumerate() {
            writer.add(frame, place + 1 == frames.len()).unwrap();
        }
        writer.finish()
    }

    fn read(bytes: &[u8], secret: &str) -> Result<Vec<Vec<u8>>, BackupFileError> {
        let mut from = bytes;
        let header = FileHeader::read(&mut from)?;
        let key = derive(&Secret::new(secret), &header.salt, header.rounds);
        let mut reader = FrameReader::begin(from, &header, &key)?;
        let mut frames = Vec::new();
        while let Some(frame) = reader.next()? {
            frames.push(frame.to_vec());
        }
        Ok(frames)
    }

    const SECRET: &str = "a secret of some length";

    #[test]
    fn encrypted_backup_can_be_read_again() {
        let bytes = written(&[b"first part", b"", b"last part"]);
        let frames = read(&bytes, SECRET).unwrap();
        assert_eq!(frames, [b"first part".to_vec(), Vec::new(), b"last part".to_vec()]);
        assert!(!bytes.windows(5).any(|part| part == b"first"));
    }

    #[test]
    fn every_changed_or_missing_byte_of_a_backup_is_detected() {
        let bytes = written(&[b"first part", b"last part"]);
        for place in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[place] ^= 1;
            assert!(read(&changed, SECRET).is_err(), "byte {place}");
            assert!(read(&bytes[..place], SECRET).is_err(), "cut at {place}");
        }
        assert!(read(&[&bytes[..], b"x"].concat(), SECRET).is_err());
    }

    #[test]
    fn error_says_why_a_backup_file_cannot_be_read() {
        let bytes = written(&[b"first part", b"last part"]);
        let say = |bytes: &[u8], secret: &str| read(bytes, secret).unwrap_err().to_string();
        assert!(say(b"", SECRET).contains("not a skep backup"));
        assert!(say(b"PK\x03\x04 some other kind of file", SECRET).contains("not a skep backup"));
        assert!(say(&bytes, "another secret of length").contains("does not match"));
        assert!(say(&bytes[..bytes.len() - 1], SECRET).contains("is truncated"));
        assert!(say(&bytes[..40], SECRET).contains("is truncated"));
        let mut damaged = bytes.clone();
        damaged[HEADER_LEN + 8] ^= 1;
        assert!(say(&damaged, SECRET).contains("damaged near byte 72"));
        let mut newer = bytes.clone();
        newer[8] = 2;
        let crc = crc32fast::hash(&newer[..12]);
        newer[12..16].copy_from_slice(&crc.to_le_bytes());
        assert!(say(&newer, SECRET).contains("newer version of skep (format 2)"));
        let mut swapped = bytes;
        swapped[20] ^= 1;
        assert!(say(&swapped, SECRET).contains("damaged"));
    }

    #[test]
    fn backup_with_reordered_parts_is_rejected() {
        let bytes = written(&[b"aaaa", b"bbbb", b"cccc"]);
        let frame = 4 + 1 + 4 + 16;
        let (first, second) = (HEADER_LEN, HEADER_LEN + frame);
        let mut swapped = bytes.clone();
        swapped[first..second].copy_from_slice(&bytes[second..second + frame]);
        swapped[second..second + frame].copy_from_slice(&bytes[first..second]);
        assert_matches!(read(&swapped, SECRET), Err(BackupFileError::Damaged(_)));
    }
}
