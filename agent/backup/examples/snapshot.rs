//! Runs one operation on the repository `TARGET/volume`, for `benches/backup`.
//!
//! Usage: `snapshot TARGET backup DIRECTORY | restore DIRECTORY | check | prune`. The password is in
//! `RESTIC_PASSWORD`. A backup prints the length of its pause in milliseconds.

use std::env;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skep_backup::{
    CaptureRequest, CaptureSource, CaptureVolume, CheckOptions, FolderStorage, Meter, Pause, RepoError, Repository,
    RepositoryKey, capture,
};

/// The allocator of the daemon.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

struct NoWriters;

#[async_trait]
impl Pause for NoWriters {
    fn limit(&self) -> Duration {
        Duration::MAX
    }

    async fn freeze(&self, _: Duration) -> Result<(), RepoError> {
        Ok(())
    }

    async fn thaw(&self) -> Result<(), RepoError> {
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let argument = |number| env::args().nth(number).ok_or("an argument is missing");
    let target = argument(1)?;
    let key = RepositoryKey::derive(&env::var("RESTIC_PASSWORD")?, b"", "volume").await?;
    let repository = Repository::new(Arc::new(FolderStorage::unmarked(target.clone().into())), "volume", key);
    let meter = Meter::default();
    match argument(2)?.as_str() {
        "backup" => {
            let source = CaptureSource::Directory(std::path::PathBuf::from(argument(3)?).into());
            let work = format!("{target}.work").into();
            let volumes = vec![CaptureVolume { source, repositories: vec![repository], tags: Vec::new(), work }];
            let request =
                CaptureRequest { volumes, pause: Some(Arc::new(NoWriters)), trackers: None, hostname: "bench".into() };
            let report = capture(request, &meter).await?;
            report.snapshots[0][0].clone()?;
            println!("{}", report.pause.as_millis());
        }
        "restore" => {
            let newest = repository.snapshots().await?.snapshots.pop().ok_or("there is no snapshot")?;
            repository.restore(newest.id, argument(3)?.as_ref(), &meter).await?;
        }
        "check" => {
            println!("{:?}", repository.check(CheckOptions { part: 0, parts: 30, record_damage: false }, &meter).await?)
        }
        "prune" => println!("{:?}", repository.prune(&[], Duration::ZERO, &meter).await?),
        _ => return Err("the operation is unknown".into()),
    }
    Ok(())
}
