//! Compresses a layer on all processors.
//!
//! Each block is compressed alone and ends at a byte boundary, so the blocks form one deflate stream.
//! The result does not depend on the number of processors.

use std::io::{self, Read, Write};
use std::sync::mpsc;
use std::thread::{self, ScopedJoinHandle};

use flate2::{Compress, Compression, Crc, FlushCompress};

const BLOCK_BYTES: usize = 1 << 20;

/// On a Debian image, gzip's usual level 6 needs 50 % more time for a result that is 3 % smaller.
const LEVEL: Compression = Compression::new(3);

/// The number and the size of the samples of a block.
const SAMPLES: usize = 8;
const SAMPLE_BYTES: usize = 2 << 10;

/// Maximum number of blocks in progress. One reader cannot supply more, and each needs two megabytes.
const THREADS_MAX: usize = 32;

/// A header without time and operating system, so that all machines create identical files.
/// *Source:* RFC 1952.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 255];

/// An empty final block. *Source:* RFC 1951.
const LAST_BLOCK: [u8; 2] = [3, 0];

/// Writes `input` to `output` in the gzip format.
pub(crate) fn compress(input: &mut dyn Read, output: &mut (dyn Write + Send)) -> io::Result<()> {
    compress_with(thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX), input, output)
}

fn compress_with(threads: usize, input: &mut dyn Read, output: &mut (dyn Write + Send)) -> io::Result<()> {
    let mut sum = Crc::new();
    output.write_all(&HEADER)?;
    thread::scope(|scope| {
        // Both the input and the output compute a hash, so the output has a thread of its own.
        let (queue, jobs) = mpsc::sync_channel::<ScopedJoinHandle<'_, io::Result<Vec<u8>>>>(threads);
        let write = || jobs.into_iter().try_for_each(|job| output.write_all(&result_of(job)?));
        let writer = thread::Builder::new().spawn_scoped(scope, write)?;
        loop {
            let mut block = Vec::with_capacity(BLOCK_BYTES);
            if Read::take(&mut *input, BLOCK_BYTES as u64).read_to_end(&mut block)? == 0 {
                break;
            }
            sum.update(&block);
            let job = thread::Builder::new().spawn_scoped(scope, move || deflate(&block, level_for(&block)?))?;
            // The writer has failed, and has the reason.
            if queue.send(job).is_err() {
                break;
            }
        }
        drop(queue);
        result_of(writer)
    })?;
    output.write_all(&[&LAST_BLOCK[..], &sum.sum().to_le_bytes(), &sum.amount().to_le_bytes()].concat())
}

fn result_of<T>(job: ScopedJoinHandle<'_, io::Result<T>>) -> io::Result<T> {
    job.join().map_err(|_| io::Error::other("the compression panicked"))?
}

/// Chooses no compression for a block whose samples do not shrink, such as a part of a video or of a
/// zip file. A search for repetitions is slowest where there are none.
fn level_for(block: &[u8]) -> io::Result<Compression> {
    let samples = block.chunks(BLOCK_BYTES / SAMPLES).map(|part| part.get(..SAMPLE_BYTES).unwrap_or(part));
    let sample = samples.collect::<Vec<_>>().concat();
    let shrinks = deflate(&sample, Compression::fast())?.len() < sample.len() - sample.len() / 50;
    Ok(if shrinks { LEVEL } else { Compression::none() })
}

fn deflate(block: &[u8], level: Compression) -> io::Result<Vec<u8>> {
    // The flush completes in one call only if the output has room. No byte needs more than nine bits.
    let mut output = Vec::with_capacity(BLOCK_BYTES + BLOCK_BYTES / 4);
    Compress::new(level, false).compress_vec(block, &mut output, FlushCompress::Sync)?;
    assert!(output.len() < output.capacity(), "a compressed block fits into its buffer");
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_blocks_without_repetitions_are_stored() {
        let hashes = (0..BLOCK_BYTES / 32).map(|at| ring::digest::digest(&ring::digest::SHA256, &at.to_le_bytes()));
        let noise: Vec<u8> = hashes.flat_map(|hash| hash.as_ref().to_vec()).collect();
        let mixed = [&noise[..BLOCK_BYTES / 2], &b"text".repeat(BLOCK_BYTES / 8)].concat();
        assert_eq!([&noise, &mixed].map(|block| level_for(block).unwrap()), [Compression::none(), LEVEL]);

        let (input, mut output, mut read) = ([&noise[..], &mixed, &noise[..70_000]].concat(), Vec::new(), Vec::new());
        compress(&mut &input[..], &mut output).unwrap();
        flate2::read::GzDecoder::new(&output[..]).read_to_end(&mut read).unwrap();
        assert!(read == input && output.len() < input.len() * 4 / 5);
        assert!(compress_with(1, &mut io::repeat(0), &mut &mut [0; 99][..]).is_err(), "a full output ends the work");
    }

    #[test]
    fn result_is_one_gzip_member_for_any_number_of_threads() {
        for length in [0, 1, BLOCK_BYTES, 3 * BLOCK_BYTES + 7] {
            let input: Vec<u8> = (0..length).map(|at| (at / 999).to_le_bytes()[0]).collect();
            let [one, four] = [1, 4].map(|threads| {
                let mut output = Vec::new();
                compress_with(threads, &mut &input[..], &mut output).unwrap();
                output
            });
            let mut read = Vec::new();
            flate2::read::GzDecoder::new(&four[..]).read_to_end(&mut read).unwrap();
            assert!(one == four && read == input, "{length} bytes");
        }
    }
}
