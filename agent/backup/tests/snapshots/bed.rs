//! A volume, a target with faults, and ways to compare their files.

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use skep_backup::*;
use tempfile::TempDir;

pub(crate) type Outcome<T> = Result<T, RepoError>;

pub(crate) const PASSWORD: &str = "the recovery key";
pub(crate) const READ_ALL: CheckOptions = CheckOptions { part: 0, parts: 1, record_damage: true };

pub(crate) enum Fault {
    /// The call fails without an effect.
    Refuse,
    /// The call has its effect, and then fails.
    LoseAnswer,
    /// A write or a read changes one byte, and a list lacks its first object. All report success.
    Lie,
    Hang,
    /// The call fails in a way that is retried.
    Disconnect,
}

type FaultRule = Box<dyn FnMut(&str, &str) -> Option<Fault> + Send>;

/// A folder whose calls first ask a rule, with their verb and name.
pub(crate) struct FaultyStorage {
    folder: FolderStorage,
    rule: Mutex<FaultRule>,
}

impl FaultyStorage {
    async fn call<T>(&self, verb: &str, name: &str, call: impl AsyncFnOnce(bool) -> Outcome<T>) -> Outcome<T> {
        let refused = RepoError::new(RepoErrorKind::Refused, "injected fault");
        let fault = self.rule.lock()(verb, name);
        match fault {
            None => call(false).await,
            Some(Fault::Lie) => call(true).await,
            Some(Fault::Refuse) => Err(refused),
            Some(Fault::LoseAnswer) => call(false).await.and(Err(refused)),
            Some(Fault::Disconnect) => Err(RepoError::new(RepoErrorKind::Unreachable, "injected outage")),
            Some(Fault::Hang) => std::future::pending().await,
        }
    }
}

pub(crate) fn flip(data: &[u8], is_wanted: bool) -> Bytes {
    let mut changed = data.to_vec();
    changed[data.len() / 3] ^= u8::from(is_wanted);
    changed.into()
}

#[async_trait]
impl Storage for FaultyStorage {
    async fn put(&self, name: &str, data: Bytes) -> Outcome<()> {
        self.call("put", name, async |lies| self.folder.put(name, flip(&data, lies)).await).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Outcome<Bytes> {
        self.call("get", name, async |lies| Ok(flip(&self.folder.get(name, range).await?, lies))).await
    }

    async fn list(&self, folder: &str) -> Outcome<Vec<StoredObject>> {
        let list = async |lies| Ok(self.folder.list(folder).await?.into_iter().skip(usize::from(lies)).collect());
        self.call("list", folder, list).await
    }

    async fn delete(&self, name: &str) -> Outcome<()> {
        self.call("delete", name, async |_| self.folder.delete(name).await).await
    }
}

pub(crate) struct Bed {
    dir: TempDir,
    pub(crate) storage: Arc<FaultyStorage>,
    pub(crate) repository: Repository,
}

impl Bed {
    /// Returns a bed in memory, where the many syncs cost nothing.
    pub(crate) async fn new() -> Self {
        Self::inside("/dev/shm".as_ref()).await
    }

    pub(crate) async fn inside(parent: &Path) -> Self {
        let dir = tempfile::tempdir_in(parent).unwrap();
        fs::create_dir(dir.path().join("data")).unwrap();
        let folder = FolderStorage::new(dir.path().join("target"));
        let storage = Arc::new(FaultyStorage { folder, rule: Mutex::new(Box::new(|_, _| None)) });
        probe(storage.clone()).await.unwrap();
        Self { dir, repository: repository(storage.clone(), "db").await, storage }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn sh(&self, script: &str) -> String {
        sh(self.dir.path(), script)
    }

    /// Writes a file of the volume with bytes that cannot be compressed.
    pub(crate) fn write(&self, name: &str, length: usize) {
        let seed = new_recovery_key();
        let seed = twox_hash::XxHash3_128::oneshot(seed.as_bytes());
        let block = |number| twox_hash::XxHash3_128::oneshot(&(seed ^ number as u128).to_le_bytes()).to_le_bytes();
        let blocks: Vec<_> = (0..=length / 16).map(block).collect();
        fs::write(self.path("data").join(name), &blocks.as_flattened()[..length]).unwrap();
    }

    pub(crate) fn set_faults(&self, rule: impl FnMut(&str, &str) -> Option<Fault> + Send + 'static) {
        *self.storage.rule.lock() = Box::new(rule);
    }

    pub(crate) fn volume(&self) -> CaptureVolume {
        CaptureVolume {
            source: CaptureSource::Directory(self.path("data").into()),
            repositories: vec![self.repository.clone()],
            tags: vec!["volume=db".into()],
            work: self.path("work"),
        }
    }

    pub(crate) async fn snapshot(&self) -> Outcome<SnapshotInfo> {
        take(self.volume(), scripted(|_| Ok(()))).await
    }

    pub(crate) async fn count(&self) -> usize {
        self.repository.snapshots().await.unwrap().snapshots.len()
    }

    pub(crate) async fn prune(&self, newest: ContentId) -> Outcome<PruneReport> {
        self.repository.prune(&[newest], Duration::ZERO, &Meter::default()).await
    }

    pub(crate) async fn check(&self) -> Outcome<CheckSummary> {
        self.repository.check(READ_ALL, &Meter::default()).await
    }

    /// Restores a snapshot into `restored`, and describes it.
    pub(crate) async fn restored(&self, id: ContentId) -> Outcome<Vec<String>> {
        let _ = fs::remove_dir_all(self.path("restored"));
        self.repository.restore(id, &self.path("restored"), &Meter::default()).await?;
        Ok(self.describe("restored"))
    }

    pub(crate) async fn assert_is_current(&self, id: ContentId) {
        assert_eq!(self.restored(id).await.unwrap(), self.describe("data"));
    }

    pub(crate) fn describe(&self, name: &str) -> Vec<String> {
        describe(&self.path(name))
    }

    pub(crate) fn restic(&self, arguments: &str) -> Command {
        let mut command = Command::new(tool("restic"));
        command.env_clear().env("RESTIC_PASSWORD", PASSWORD).env("RESTIC_REPOSITORY", "target/db");
        command.current_dir(self.dir.path()).arg("--no-cache").args(arguments.split(' '));
        command
    }
}

pub(crate) async fn repository(storage: Arc<dyn Storage>, path: &str) -> Repository {
    Repository::new(storage, path, RepositoryKey::derive(PASSWORD, b"salt", path).await.unwrap())
}

pub(crate) fn request(volumes: Vec<CaptureVolume>, pause: Option<Arc<dyn Pause>>) -> CaptureRequest {
    CaptureRequest { volumes, pause, trackers: None, hostname: "node".into() }
}

pub(crate) async fn take(volume: CaptureVolume, pause: Option<Arc<dyn Pause>>) -> Outcome<SnapshotInfo> {
    capture(request(vec![volume], pause), &Meter::default()).await?.snapshots[0][0].clone()
}

/// The numbers of the calls that begin and end the real pause of the first attempt.
pub(crate) const FREEZE: usize = 2;
pub(crate) const THAW: usize = 3;

struct ScriptedPause<F>(Mutex<(usize, F)>, Duration);

/// Returns a pause that runs `script` for each freeze and thaw, with the number of the call.
pub(crate) fn scripted(script: impl FnMut(usize) -> Outcome<()> + Send + 'static) -> Option<Arc<dyn Pause>> {
    limited(Duration::from_secs(600), script)
}

/// Like [`scripted`], with a limit for each pause.
pub(crate) fn limited(
    limit: Duration,
    script: impl FnMut(usize) -> Outcome<()> + Send + 'static,
) -> Option<Arc<dyn Pause>> {
    Some(Arc::new(ScriptedPause(Mutex::new((0, script)), limit)))
}

#[async_trait]
impl<F: FnMut(usize) -> Outcome<()> + Send> Pause for ScriptedPause<F> {
    fn limit(&self) -> Duration {
        self.1
    }

    async fn freeze(&self, _: Duration) -> Outcome<()> {
        self.thaw().await
    }

    async fn thaw(&self) -> Outcome<()> {
        let (calls, script) = &mut *self.0.lock();
        *calls += 1;
        script(*calls - 1)
    }
}

/// Returns a line with the metadata and the content of each entry.
pub(crate) fn describe(root: &Path) -> Vec<String> {
    let mut lines = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let file = path.symlink_metadata().unwrap();
        if file.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        }
        let content = file.is_file().then(|| (ContentId::of(&fs::read(&path).unwrap()), file.nlink()));
        let xattrs = ["trusted.note", "system.posix_acl_access", "system.posix_acl_default", "security.capability"]
            .map(|name| {
                let mut value = [0_u8; 100];
                let length = rustix::fs::lgetxattr(&path, name, &mut value).unwrap_or(0);
                value[..length].escape_ascii().to_string()
            });
        let numbers = (file.mode(), file.uid(), file.gid(), file.mtime(), file.mtime_nsec(), file.rdev());
        let line = format!("{:?}", (path.strip_prefix(root).unwrap(), numbers, content, path.read_link().ok(), xattrs));
        lines.insert(path, line);
    }
    lines.into_values().collect()
}

#[track_caller]
pub(crate) fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

pub(crate) fn sh(folder: &Path, script: &str) -> String {
    run(Command::new("bash").current_dir(folder).args(["-ec", script]))
}

pub(crate) fn tool(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/tools/bin").join(name)
}

/// Returns whether the test must be skipped, because it lacks `root` or a program.
pub(crate) fn lacks(needs: &[&str]) -> bool {
    let has = |need: &str| match need {
        "root" => rustix::process::geteuid().is_root(),
        "tracefs" => fs::read_to_string("/proc/filesystems").unwrap().contains(need),
        _ => tool(need).exists(),
    };
    let Some(need) = needs.iter().find(|need| !has(need)) else { return false };
    let is_excused = env::var_os(format!("SKEP_TEST_NO_{}", need.to_uppercase())).is_some();
    assert!(is_excused || env::var_os("SKEP_REQUIRE_ALL").is_none(), "the test needs {need}");
    println!("SKIP: needs {need}; use tests/run --rest");
    true
}

pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(120), "waited in vain until {what}");
        thread::sleep(Duration::from_millis(50));
    }
}

/// Waits until a capture trusts the change times of all existing files.
pub(crate) fn let_files_settle() {
    let start = Instant::now();
    wait_until("the files are old", || start.elapsed() > Duration::from_millis(2100));
}

/// A process that ends with the test.
pub(crate) struct Running(pub(crate) Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A filesystem in a file.
pub(crate) struct Disk(TempDir);

impl Disk {
    pub(crate) fn new(kind: &str, size: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        sh(
            dir.path(),
            &format!("truncate -s {size} image; mkfs.{kind} -q image; mkdir disk; mount -o loop image disk"),
        );
        Self(dir)
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().join("disk")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(self.path(), rustix::mount::UnmountFlags::DETACH);
    }
}
