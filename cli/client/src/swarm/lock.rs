//! The commands `swarm unlock` and `swarm unlock-key`. A locked manager needs the unlock key to
//! start.

use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use skep_proto::model::{KeyId, UnlockKey};
use skep_proto::pb;

use crate::connect::Daemon;
use crate::error::timed_out;
use crate::output::{print, print_to_stderr};
use crate::secret;
use crate::wait::PollPauses;

/// Time limit for all running managers to apply a new autolock setting or unlock key. They usually
/// need only milliseconds, but a machine can be under heavy load.
const APPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// Flags of `swarm unlock-key`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct UnlockKeyFlags {
    /// Replace the key; a manager that is down gets the new key when it returns
    #[arg(long)]
    rotate: bool,
    /// Only display the key
    #[arg(short, long)]
    quiet: bool,
    /// Display the key with this id; a locked manager shows the id of its key, and the last eight
    /// replaced keys are kept
    #[arg(long, value_name = "ID", conflicts_with = "rotate")]
    id: Option<KeyId>,
}

/// Asks for the key and unlocks the manager on this machine.
///
/// # Errors
/// If the input is not a key, if the manager is not locked, or if it was locked with another key.
pub(super) async fn unlock(daemon: &Daemon) -> anyhow::Result<()> {
    let info = daemon.local().info(pb::InfoRequest {}).await?.into_inner();
    if info.swarm() != pb::SwarmState::Locked {
        bail!("unlock this node: it is not locked");
    }
    let key = ask(&info.unlock_key_id).await?;
    daemon.local().swarm_unlock(pb::SwarmUnlockRequest { key: key.to_string() }).await?;
    Ok(())
}

/// Shows the unlock key, or replaces it and shows the new key.
///
/// # Errors
/// If autolock is off, or if the managers reject the change.
pub(super) async fn unlock_key(daemon: &Daemon, flags: &UnlockKeyFlags) -> anyhow::Result<()> {
    let mut control = daemon.control();
    let reply = match flags.rotate {
        true => control.rotate_unlock_key(pb::Empty {}).await?.into_inner(),
        false => control.get_unlock_key(flags.request()).await?.into_inner(),
    };
    print(&flags.page(&reply))?;
    if flags.rotate { wait_for_managers(daemon, flags.quiet).await } else { Ok(()) }
}

/// Waits until all running managers have applied the new autolock setting or unlock key. Then warns
/// about managers that are down.
///
/// # Errors
/// If a running manager does not apply the change in time.
pub(super) async fn wait_for_managers(daemon: &Daemon, quiet: bool) -> anyhow::Result<()> {
    let begun = Instant::now();
    let mut pauses = PollPauses::default();
    loop {
        let waits = daemon.control().get_cluster(pb::Empty {}).await?.into_inner().pending_locks;
        let (down, up): (Vec<_>, Vec<_>) = waits.iter().partition(|wait| wait.down);
        if up.is_empty() {
            return if quiet || down.is_empty() { Ok(()) } else { print_to_stderr(&absent_warning(&names(&down))) };
        }
        if begun.elapsed() > APPLY_TIMEOUT {
            let names = names(&up);
            return Err(timed_out(format!(
                "failed to apply the change to every manager within {} s: {names} has not applied it yet; it tries again, and its log \
                 contains the reason",
                APPLY_TIMEOUT.as_secs()
            )));
        }
        pauses.next().await;
    }
}

fn names(waits: &[&pb::PendingLock]) -> String {
    waits.iter().map(|wait| wait.name.as_str()).collect::<Vec<_>>().join(", ")
}

fn absent_warning(names: &str) -> String {
    format!(
        "WARNING: no answer from {names}; a manager that returns applies the change automatically. Until then, it needs the \
         previous key if it was locked: see `skep swarm unlock-key --id`"
    )
}

/// Prints the current unlock key. Users need it after they have enabled autolock.
pub(super) async fn show(daemon: &Daemon) -> anyhow::Result<()> {
    let reply = daemon.control().get_unlock_key(pb::UnlockKeyRequest::default()).await?.into_inner();
    print(&how_to_unlock(&reply.key))
}

/// Returns instructions for the use of the unlock key.
pub(super) fn how_to_unlock(key: &str) -> String {
    format!(
        "From now on, a manager is locked after a restart of its daemon. To unlock it, run `skep swarm unlock` on its machine and enter \
         this key:\n\n    {key}\n\nKeep the key in a password manager: if no manager runs and the key is lost, the swarm is lost.\n"
    )
}

impl UnlockKeyFlags {
    fn request(&self) -> pb::UnlockKeyRequest {
        pb::UnlockKeyRequest { id: self.id.map(|id| id.to_string()).unwrap_or_default() }
    }

    fn page(&self, reply: &pb::UnlockKeyReply) -> String {
        match (self.quiet, self.rotate) {
            (true, _) => format!("{}\n", reply.key),
            (_, true) => format!("Unlock key replaced.\n\n{}", how_to_unlock(&reply.key)),
            _ if self.id.is_some() => format!("    {}\n", reply.key),
            _ => how_to_unlock(&reply.key),
        }
    }
}

/// Asks the user for the unlock key, or reads it from a pipe.
async fn ask(id: &str) -> anyhow::Result<UnlockKey> {
    Ok(secret::ask(&format!("Unlock key with the id {id} (SWMKEY-1-...): "), "unlock key").await?.parse()?)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        flags: UnlockKeyFlags,
    }

    fn parsed(line: &str) -> Result<UnlockKeyFlags, clap::Error> {
        TestCommand::try_parse_from(["unlock-key"].into_iter().chain(line.split_whitespace())).map(|line| line.flags)
    }

    #[test]
    fn quiet_output_contains_only_the_unlock_key() {
        let reply = pb::UnlockKeyReply { key: "SWMKEY-1-x".into(), ..Default::default() };
        assert_eq!(parsed("-q --rotate").unwrap().page(&reply), "SWMKEY-1-x\n");
        assert_eq!(parsed("--id 0123abcd").unwrap().page(&reply), "    SWMKEY-1-x\n");
        assert!(parsed("").unwrap().page(&reply).contains("`skep swarm unlock`"));
        assert!(parsed("--rotate").unwrap().page(&reply).starts_with("Unlock key replaced.\n\n"));
    }

    #[test]
    fn unlock_key_warning_lists_the_unreachable_managers() {
        let wait = |name: &str| pb::PendingLock { name: name.into(), down: true };
        let (first, second) = (wait("m2"), wait("m3"));
        assert!(absent_warning(&names(&[&first, &second])).starts_with("WARNING: no answer from m2, m3;"));
    }

    #[test]
    fn invalid_key_id_is_rejected_by_the_client() {
        assert_eq!(parsed("--id 0123abcd").unwrap().request().id, "0123abcd");
        assert!(parsed("--id x").is_err() && parsed("--id 0123abcd --rotate").is_err());
    }
}
