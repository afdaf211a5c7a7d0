//! The operations of a repository that return files.

use std::io::{self, Write};
use std::path::Path;

use super::archive::ArchiveSink;
use super::directory::DirectorySink;
use super::stream::{RestoreSink, RestoredEntry, SnapshotReader};
use crate::error::{RepoError, Result};
use crate::format::{ContentId, TreeNodeKind};
use crate::job::Meter;
use crate::repository::Repository;
use crate::storage::StoredObject;

impl Repository {
    /// Writes a snapshot into a new or empty directory, and syncs it. No other program may use the
    /// directory meanwhile.
    ///
    /// # Errors
    /// If any data or metadata cannot be read or written. The caller then removes the directory.
    pub async fn restore(&self, snapshot: ContentId, directory: &Path, meter: &Meter) -> Result<()> {
        let directory = directory.to_owned();
        self.run(meter, move |files| {
            let reader = SnapshotReader::open(files, snapshot)?;
            let root = reader.find("", TreeNodeKind::Dir)?;
            let sink = DirectorySink::new(&directory);
            reader.send(root, &mut sink.map_err(|error| RepoError::file("restore into", &directory, error))?)
        })
        .await
    }

    /// Writes a snapshot as a tar archive.
    ///
    /// # Errors
    /// If the snapshot cannot be read, or `output` fails. The archive then lacks its end.
    pub async fn export(&self, snapshot: ContentId, output: Box<dyn Write + Send>, meter: &Meter) -> Result<()> {
        self.run(meter, move |files| {
            let reader = SnapshotReader::open(files, snapshot)?;
            reader.send(reader.find("", TreeNodeKind::Dir)?, &mut ArchiveSink::new(output))
        })
        .await
    }

    /// Returns the regular files of a snapshot.
    ///
    /// # Errors
    /// If the snapshot cannot be read.
    pub async fn files(&self, snapshot: ContentId) -> Result<Vec<StoredObject>> {
        self.run(&Meter::default(), move |files| {
            let reader = SnapshotReader::open(files, snapshot)?;
            reader.list(&reader.find("", TreeNodeKind::Dir)?, "", 1)
        })
        .await
    }

    /// Writes the content of one regular file.
    ///
    /// # Errors
    /// If the file is missing or cannot be read, or if `output` fails.
    pub async fn read_file(
        &self,
        snapshot: ContentId,
        name: &str,
        output: Box<dyn Write + Send>,
        meter: &Meter,
    ) -> Result<()> {
        let name = name.to_owned();
        self.run(meter, move |files| {
            let reader = SnapshotReader::open(files, snapshot)?;
            reader.send(reader.find(&name, TreeNodeKind::File)?, &mut ContentSink(output))
        })
        .await
    }
}

struct ContentSink(Box<dyn Write + Send>);

impl RestoreSink for ContentSink {
    fn begin(&mut self, _: &RestoredEntry) -> io::Result<()> {
        Ok(())
    }

    fn write(&mut self, piece: &[u8], _: u64) -> io::Result<()> {
        self.0.write_all(piece)
    }

    fn end(&mut self, _: &RestoredEntry) -> io::Result<()> {
        self.0.flush()
    }
}
