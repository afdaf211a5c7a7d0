//! Removes temporary files, at once or in the background.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};
use std::{fs, io, thread};

use super::remove_tree;

/// A temporary file or directory. It is removed with its content when this value is dropped.
#[derive(Debug)]
pub struct TempPath {
    /// Path of the file or directory.
    pub path: PathBuf,
}

impl Drop for TempPath {
    fn drop(&mut self) {
        match remove_tree(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %self.path.display(), %error, "could not remove temporary files; the next start tries again");
            }
            _ => {}
        }
    }
}

/// Removes files on a background thread, because removing a directory with 100,000 files can take
/// minutes. The queue stays short: it holds one path per removed layer or container. After the
/// remover is dropped, the thread finishes the queued work and exits. If the process exits before
/// the thread has finished, the caller must remove the leftover files at the next process start.
#[derive(Debug)]
pub struct BackgroundRemover {
    queue: Sender<Vec<TempPath>>,
    /// Number of removal requests in the queue, including the request that is in progress.
    waiting: Arc<AtomicUsize>,
}

impl BackgroundRemover {
    /// Starts the thread that removes files.
    #[must_use]
    pub fn start() -> Self {
        let (queue, paths) = mpsc::channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        let left = Arc::clone(&waiting);
        thread::spawn(move || {
            for removed in paths {
                drop::<Vec<TempPath>>(removed);
                left.fetch_sub(1, Ordering::Relaxed);
            }
        });
        Self { queue, waiting }
    }

    /// Removes these files in the background.
    pub fn remove(&self, paths: Vec<TempPath>) {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        // `send` fails only if the background thread has crashed. The error then owns the paths, so
        // dropping it removes the files on this thread.
        drop(self.queue.send(paths));
    }

    /// Returns whether removals are still pending.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Removes the content of a directory in the background. The directory itself stays.
    ///
    /// # Errors
    /// If the directory cannot be listed.
    pub fn empty(&self, dir: &Path) -> io::Result<()> {
        self.remove(fs::read_dir(dir)?.flatten().map(|entry| TempPath { path: entry.path() }).collect());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn directory_content_is_deleted_in_the_background() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("a/b")).unwrap();
        fs::write(dir.path().join("c"), b"").unwrap();
        let remover = BackgroundRemover::start();
        remover.empty(dir.path()).unwrap();
        let begun = Instant::now();
        while fs::read_dir(dir.path()).unwrap().count() > 0 {
            assert!(begun.elapsed() < Duration::from_secs(20), "the files are still there");
            thread::yield_now();
        }
        while remover.is_busy() {
            assert!(begun.elapsed() < Duration::from_secs(20), "the remover does not notice its end");
            thread::yield_now();
        }
    }
}
