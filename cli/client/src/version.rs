//! The `version` command.

use serde_json::{Value, json};
use skep_proto::pb;

use super::connect::Daemon;
use super::format::inspect::{InspectFormat, render};
use super::list::InspectFlags;
use super::output::{print, print_exact};
use crate::exit::Exit;

/// Prints the versions of the client and the daemon.
///
/// # Errors
/// If no daemon answers. Even then, the version of the client is printed.
pub(crate) async fn run(host: &str, flags: &InspectFlags) -> anyhow::Result<Exit> {
    let format = flags.format()?;
    let server = server(host).await;
    let shown = versions(server.as_ref().ok());
    match format {
        InspectFormat::Array => print(&page(&shown))?,
        _ => print_exact(&render(&[shown], &format)?)?,
    }
    server.map(|_| Exit::Done)
}

async fn server(host: &str) -> anyhow::Result<pb::InfoReply> {
    let daemon = Daemon::connect(host).await?;
    Ok(daemon.local().info(pb::InfoRequest {}).await?.into_inner())
}

fn versions(server: Option<&pb::InfoReply>) -> Value {
    let client = json!({
        "Version": env!("CARGO_PKG_VERSION"),
        "GitCommit": skep_api::COMMIT.get(),
        "Os": std::env::consts::OS,
        "Arch": std::env::consts::ARCH,
    });
    let server = server.map(|info| {
        let platform = info.platform.clone().unwrap_or_default();
        json!({
            "Version": info.version,
            "GitCommit": info.commit,
            "Os": platform.os,
            "Arch": platform.architecture,
            "KernelVersion": info.kernel,
        })
    });
    json!({"Client": client, "Server": server})
}

fn page(versions: &Value) -> String {
    let sides = ["Client", "Server"].into_iter().filter(|side| !versions[side].is_null());
    sides.map(|side| format!("{side}:\n{}", lines(&versions[side]))).collect::<Vec<_>>().join("\n")
}

/// Returns the lines about the client or the daemon. Leaves out values that are not known.
fn lines(side: &Value) -> String {
    let values = [
        ("Version:", text(&side["Version"])),
        ("Git commit:", text(&side["GitCommit"])),
        ("OS/Arch:", format!("{}/{}", text(&side["Os"]), text(&side["Arch"]))),
        ("Kernel:", text(&side["KernelVersion"])),
    ];
    values.iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!(" {name:<18}{value}\n")).collect()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_version_is_shown_even_if_no_daemon_answers() {
        let page = page(&versions(None));
        assert!(page.starts_with("Client:\n Version:          ") && !page.contains("Server"), "{page}");
    }

    #[test]
    fn versions_of_client_and_daemon_are_shown() {
        let info =
            pb::InfoReply { version: "9.9".into(), commit: "abc".into(), kernel: "6.1".into(), ..Default::default() };
        let shown = versions(Some(&info));
        assert!(page(&shown).contains("\nServer:\n Version:          9.9\n Git commit:       abc\n"));
        assert_eq!(shown["Server"]["KernelVersion"], "6.1");
    }
}
