//! The commands `route pause` and `route resume`.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use skep_proto::pb;

use super::list::route_ref;
use crate::connect::Daemon;
use crate::output::print;

/// No more of a file is read. The managers refuse much smaller pages.
const READ_BYTES_MAX: u64 = 1 << 20;

/// Flags of `route pause`.
#[derive(Args, Clone, Debug)]
pub(crate) struct PauseFlags {
    /// A host, or the name of a stack
    #[arg(value_name = "HOST|STACK")]
    target: String,
    /// Show this text on the standard page
    #[arg(long, value_name = "TEXT", conflicts_with = "page")]
    message: Option<String>,
    /// Show this HTML file, of at most 128 KiB, instead of the standard page
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
}

fn target_ref(word: &str) -> String {
    route_ref(word).trim_end_matches('/').to_owned()
}

fn read_page(path: &Path) -> anyhow::Result<String> {
    let mut page = Vec::new();
    let size = File::open(path)?.take(READ_BYTES_MAX).read_to_end(&mut page)?;
    ensure!(size > 0, "it is empty; write the page, or use --message");
    ensure!(u64::try_from(size)? < READ_BYTES_MAX, "it has more than 128 KiB; load large images from another host");
    String::from_utf8(page).ok().context("it is no text in UTF-8; save it as HTML in this encoding")
}

/// Begins a pause, or replaces its page.
pub(super) async fn pause(daemon: &Daemon, flags: PauseFlags) -> anyhow::Result<()> {
    let page = flags.page.map(|path| read_page(&path).with_context(|| format!("read the page {}", path.display())));
    let word = target_ref(&flags.target);
    let request = pb::PauseRoutesRequest {
        r#ref: word.clone(),
        message: flags.message.unwrap_or_default(),
        page: page.transpose()?.unwrap_or_default(),
    };
    let hosts = daemon.routes().pause_routes(request).await?.into_inner().hosts;
    let paused = if hosts.is_empty() { word.clone() } else { hosts.join(", ") };
    print(&format!("Paused {paused}; visitors get the maintenance page until `skep route resume {word}`\n"))
}

/// Ends a pause.
pub(super) async fn resume(daemon: &Daemon, target: &str) -> anyhow::Result<()> {
    let word = target_ref(target);
    let request = pb::ResumeRoutesRequest { r#ref: word.clone() };
    match daemon.routes().resume_routes(request).await?.into_inner().hosts.as_slice() {
        [] => print(&format!("No route of {word} is paused\n")),
        hosts => print(&format!("Resumed {}\n", hosts.join(", "))),
    }
}
