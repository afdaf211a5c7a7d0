//! The data of the site. The content of a row or an upload follows from its number, so a check needs no copy.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::Result;
use crate::protocols::{Database, DatabaseSession};

/// The folders of the uploads, as in `programs/app.js`.
const FOLDERS: u64 = 256;

const UPLOAD_BYTES: usize = 4_000;

/// The filler of an account is this many random hexadecimal digits, which compress at most 2:1.
const FILLER_DIGITS: usize = 1_200;

/// Time limit for an answer of PostgreSQL that may wait for gigabytes, or for a long pause.
const PATIENCE: Duration = Duration::from_secs(900);

/// Returns a number that looks random, and depends only on `seed`. *Source:* SplitMix64.
pub(crate) fn scatter(seed: u64) -> u64 {
    let mixed = seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Fills a buffer with bytes that no other `id` gets.
fn fill(buffer: &mut [u8], id: u64, shape: impl Fn(u8) -> u8) {
    for (word, seed) in buffer.as_chunks_mut::<8>().0.iter_mut().zip(id << 16..) {
        *word = scatter(seed).to_le_bytes().map(&shape);
    }
}

/// Returns the content of an upload. Like a picture, it does not compress.
pub(crate) fn upload(id: u64) -> Vec<u8> {
    let mut content = vec![0; UPLOAD_BYTES];
    fill(&mut content, id, |byte| byte);
    content
}

/// Writes the uploads with the numbers below `count` into an empty volume.
pub(crate) fn write_uploads(volume: &Path, count: u64) -> Result<()> {
    for folder in 0..FOLDERS {
        let path = volume.join(folder.to_string());
        fs::create_dir(&path)?;
        for id in (folder..count).step_by(usize::try_from(FOLDERS)?) {
            fs::write(path.join(id.to_string()), upload(id))?;
        }
    }
    Ok(())
}

/// Connects to PostgreSQL with a long time limit. The thread must be in the network of a client.
pub(crate) fn patient_session() -> Result<DatabaseSession> {
    let session = Database::Postgres.connect()?;
    session.stream.get_ref().set_read_timeout(Some(PATIENCE))?;
    Ok(session)
}

/// Creates the tables, and loads the accounts. Afterwards, no vacuum or checkpoint has old work to do.
pub(crate) fn load_accounts(session: &mut DatabaseSession, count: u64) -> Result<()> {
    session.sql("CREATE TABLE writes (id bigint)")?;
    session.sql("BEGIN; CREATE TABLE accounts (id integer PRIMARY KEY, balance integer, filler text)")?;
    session.postgres(b"Q", b"COPY accounts FROM STDIN (FREEZE)\0", b'G')?;
    let (mut rows, mut filler) = (Vec::new(), [0; FILLER_DIGITS]);
    for id in 0..count {
        fill(&mut filler, id, |byte| b"0123456789abcdef"[usize::from(byte & 15)]);
        rows.extend_from_slice(format!("{id}\t0\t").as_bytes());
        rows.extend_from_slice(&filler);
        rows.push(b'\n');
        if rows.len() > 1 << 18 || id + 1 == count {
            session.send_to_postgres(b"d", &rows)?;
            rows.clear();
        }
    }
    session.postgres(b"c", b"", b'Z')?;
    ["COMMIT", "VACUUM ANALYZE", "CHECKPOINT"].into_iter().try_for_each(|query| session.sql(query).map(drop))
}
