//! The flag `--notify` of `swarm update`.

use anyhow::Context;
use skep_proto::pb;

use crate::connect::Daemon;
use crate::error::usage;
use crate::output::print;

/// Sets the webhook of the swarm, or removes it.
pub(super) async fn set(daemon: &Daemon, value: &str) -> anyhow::Result<()> {
    let mut line = String::new();
    if value == "-" {
        std::io::stdin().read_line(&mut line).context("read the URL for notifications")?;
    } else {
        line += value;
    }
    let (url, result) = match line.trim() {
        // An unset variable in a script must not switch the notifications off.
        "" => return Err(usage("failed to set the URL for notifications: it is empty; give a URL, or the word off")),
        "off" => ("", "Notifications are off.\n"),
        url => (url, "The receiver has accepted a test message.\n"),
    };
    daemon.control().set_notify_url(pb::SetNotifyUrlRequest { url: url.to_owned() }).await?;
    print(result)
}
