//! The operations of a repository that return files.

use std::io::{self, Write};
use std::path::Path;

use super::archive::ArchiveSink;
use super::directory::DirectorySink;
use super::stream::{RestoreSink, RestoredEntry, SnapshotReader};
use crate::error::{RepoError, Result};
use crate::format::{ContentId, TreeNodeKind};
use crate::job::{Job, Meter};
use crate::repository::Repository;
use crate::storage::StoredObject;

impl Repository {
    /// Writes a snapshot into a new or empty directory, and syncs it. No other program may use the
    /// directory meanwhile.
    ///
    /// # Errors
    /// If any data or metadata cannot be read or written. The caller then removes the directory.
    pub async fn restore(&self, snapshot: ContentId, directory: &Path, meter: &Meter) -> Result<()> {
        self.alone(snapshot).write(directory, false, meter).await.map(drop)
    }

    /// Writes a snapshot as a tar archive.
    ///
    /// # Errors
    /// If the snapshot cannot be read, or `output` fails. The archive then lacks its end.
    pub async fn export(&self, snapshot: ContentId, output: Box<dyn Write + Send>, meter: &Meter) -> Result<()> {
        self.alone(snapshot).export(&[], output, meter).await
    }

    /// Returns the regular files of a snapshot.
    ///
    /// # Errors
    /// If the snapshot cannot be read.
    pub async fn files(&self, snapshot: ContentId) -> Result<Vec<StoredObject>> {
        self.alone(snapshot).read(&Meter::default(), |reader| reader.list(&reader.root()?, "", 1)).await
    }

    fn alone(&self, snapshot: ContentId) -> Replicas {
        Replicas::new(vec![(self.clone(), Some(snapshot))])
    }
}

/// One snapshot, and the repositories that may have its data. A read takes each piece from the first
/// repository that has it intact. [`Repository::damage`] tells afterwards which ones are damaged.
#[derive(Clone, Debug)]
pub struct Replicas(Vec<(Repository, Option<ContentId>)>);

/// The entries of a snapshot that no repository has intact.
#[derive(Clone, Debug, Default)]
pub struct LostFiles {
    /// The sorted paths below the root. That of a directory ends with a slash, and stands for its content.
    pub paths: Vec<String>,
    /// The failure of a repository that could not be read, and may have these files.
    pub outage: Option<RepoError>,
}

impl Replicas {
    /// Takes each repository with the id that the snapshot has there. Pieces are found by their content,
    /// so one id is enough.
    pub fn new(places: Vec<(Repository, Option<ContentId>)>) -> Self {
        Self(places)
    }

    /// Like [`Repository::restore`], but leaves out the files that are lost, and returns their paths.
    ///
    /// # Errors
    /// If a write fails, if the first target fails and no other has the data, or if the root is lost.
    pub async fn restore(&self, directory: &Path, meter: &Meter) -> Result<LostFiles> {
        self.write(directory, true, meter).await
    }

    /// Like [`Repository::export`]. If there are `paths`, writes only these files and directories.
    ///
    /// # Errors
    /// As for [`Repository::export`], and if the snapshot lacks a path.
    pub async fn export(&self, paths: &[String], output: Box<dyn Write + Send>, meter: &Meter) -> Result<()> {
        let plain = |path: &String| Vec::from_iter(path.split('/').filter(|it| !matches!(*it, "" | "."))).join("/");
        let paths: Vec<String> = paths.iter().map(plain).collect();
        self.read(meter, move |reader| {
            paths.iter().try_for_each(|path| reader.find(path, None).map(drop))?;
            let only: Vec<_> = paths.iter().map(|path| Path::new(".").join(path)).collect();
            reader.send(reader.root()?, &only, &mut ArchiveSink::new(output)).map(drop)
        })
        .await
    }

    /// Writes the content of one regular file.
    ///
    /// # Errors
    /// If the file is missing or cannot be read, or if `output` fails.
    pub async fn read_file(&self, name: &str, output: Box<dyn Write + Send>, meter: &Meter) -> Result<()> {
        let name = name.to_owned();
        self.read(meter, move |reader| {
            let file = reader.find(&name, Some(TreeNodeKind::File))?;
            reader.send(file, &[], &mut ContentSink(output)).map(drop)
        })
        .await
    }

    async fn write(&self, directory: &Path, accepts_loss: bool, meter: &Meter) -> Result<LostFiles> {
        let directory = directory.to_owned();
        self.read(meter, move |reader| {
            let root = reader.root()?;
            let sink = DirectorySink::new(&directory, accepts_loss);
            let mut sink = sink.map_err(|error| RepoError::file("restore into", &directory, error))?;
            let lost = reader.send(root, &[], &mut sink)?;
            let paths = lost.iter().map(|path| path.to_string_lossy().replacen("./", "", 1)).collect();
            Ok(LostFiles { paths, outage: reader.blobs.outage() })
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        meter: &Meter,
        work: impl FnOnce(&SnapshotReader) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let places = self.0.clone();
        Job::run(meter, |job| work(&SnapshotReader::open(places, job)?)).await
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
