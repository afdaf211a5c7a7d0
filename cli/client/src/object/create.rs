//! `config create` and `secret create`: both store the content of a file.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use skep_proto::model::ObjectKind;
use skep_proto::model::object::{CONFIG_BYTES_MAX, SECRET_BYTES_MAX};
use skep_proto::pb;
use skep_proto::pb::object_spec::Content;
use tokio::task::spawn_blocking;

use crate::connect::Daemon;
use crate::error::usage;
use crate::flags::labels::labels;
use crate::json::meta_id;
use crate::output::print;

/// Flags of `config create` and `secret create`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ObjectCreateFlags {
    /// Labels of the object
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Template driver, if the content has placeholders; the only driver is golang
    #[arg(long, value_name = "DRIVER", default_value = "", hide_default_value = true)]
    template_driver: String,
    // In Docker, this flag selects a plugin. Skep has no such plugins. The flag exists only so that
    // scripts written for Docker get a clear error message.
    #[arg(short, long, hide = true)]
    driver: Option<String>,
    /// Name of the new object
    name: String,
    /// File with the content, or - for standard input
    #[arg(value_name = "FILE|-")]
    file: Option<PathBuf>,
}

/// Creates an object and prints its id.
///
/// # Errors
/// If a flag is invalid, if the content cannot be read, or if the managers refuse the object.
pub(super) async fn run(daemon: &Daemon, kind: ObjectKind, flags: ObjectCreateFlags) -> anyhow::Result<()> {
    if flags.driver.is_some() {
        return Err(usage(format!(
            "failed to use --driver: there are no plugins that provide a {kind}; omit the flag, and give the content as a file"
        )));
    }
    let labels = labels(&flags.label)?;
    let data = read_content(kind, flags.file).await?;
    let file = pb::FileContent { data, template_driver: flags.template_driver };
    let content = if kind == ObjectKind::Config { Content::Config(file) } else { Content::Secret(file) };
    let spec = pb::ObjectSpec { name: flags.name, labels, content: Some(content) };
    let reply = daemon.control().create_object(pb::CreateObjectRequest { spec: Some(spec) }).await?.into_inner();
    let object = reply.object.context(
        "read the daemon's answer: it contains no id; check that the client and the daemon have the same version",
    )?;
    print(&format!("{}\n", meta_id(object.meta.as_ref())))
}

/// Reads the content of the object from a file. Reads standard input instead if no file is given or
/// if the file is `-`.
///
/// # Errors
/// If the content cannot be read, or if no file is given and standard input is a terminal.
pub(super) async fn read_content(kind: ObjectKind, file: Option<PathBuf>) -> anyhow::Result<Vec<u8>> {
    if file.is_none() && io::stdin().is_terminal() {
        return Err(usage(format!(
            "failed to store the {kind}: it has no content; give the name of a file, send the content through a pipe, or use - to \
             type it and end with Ctrl-D"
        )));
    }
    let file = file.filter(|path| path.as_os_str() != "-");
    let source = file.as_ref().map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
    // Typing the input can take a long time. So another thread reads the input, while this thread
    // keeps the connection to the daemon alive.
    let reading = spawn_blocking(move || match file {
        Some(path) => read(kind, File::open(path)?),
        None => read(kind, io::stdin()),
    });
    let context = || format!("read {source}");
    reading.await.with_context(context)?.with_context(context)
}

/// Reads the content of a config or secret. Stops one byte after the managers' size limit, because
/// the input could be endless. The extra byte lets the managers detect that the content is too
/// large.
fn read(kind: ObjectKind, from: impl Read) -> io::Result<Vec<u8>> {
    let max = match kind {
        ObjectKind::Config | ObjectKind::Network | ObjectKind::Stack | ObjectKind::Image => CONFIG_BYTES_MAX,
        ObjectKind::Secret => SECRET_BYTES_MAX,
    };
    let mut data = Vec::new();
    from.take(max as u64 + 1).read_to_end(&mut data)?;
    Ok(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_input_is_read_only_up_to_the_size_limit() {
        for (kind, bytes) in [(ObjectKind::Config, CONFIG_BYTES_MAX + 1), (ObjectKind::Secret, SECRET_BYTES_MAX + 1)] {
            assert_eq!(read(kind, io::repeat(7)).unwrap().len(), bytes, "{kind}");
            assert_eq!(read(kind, &b"whole"[..]).unwrap(), b"whole");
        }
    }
}
