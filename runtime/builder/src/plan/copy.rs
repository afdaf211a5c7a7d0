//! Plans `COPY` and `ADD`.

use percent_encoding::percent_decode_str;
use skep_image::Digest;

use super::stage::{StagePlanner, rooted};
use super::{CopySource, CopyStep, FileSource, ModeChange, StepAction};
use crate::dockerfile::{Checked, Statement, StatementFlags, quoted};
use crate::pattern::{PathFilter, Wildcard, has_wildcards};
use crate::remote::{GitSource, hide_logins, is_web_url};

/// Returns the step and its text for the history.
pub(super) fn plan(
    stage: &StagePlanner<'_>,
    statement: &Statement,
    is_add: bool,
    words: &[String],
    destination: &str,
) -> Checked<(StepAction, String)> {
    let (expander, flags) = (stage.expander(), &statement.flags);
    let from = stage.source(flags.get("from")).unwrap_or(FileSource::Context);
    let (owner, mode) = (expander.flag(flags.get("chown"))?, expander.flag(flags.get("chmod"))?);
    let mut history = vec![if is_add { "ADD" } else { "COPY" }.to_owned()];
    if flags.switch("parents") == Some(true) {
        history.push("--parents".to_owned());
    }
    history.extend(owner.as_ref().map(|owner| format!("--chown={owner}")));
    history.extend(mode.as_ref().map(|mode| format!("--chmod={mode}")));

    let (mut sources, mut markers) = (Vec::new(), statement.heredocs.iter().map(|it| &it.marker).peekable());
    for word in words.iter().filter(|word| markers.next_if_eq(word).is_none()) {
        let text = expander.word(word)?;
        sources.push(match remote(&text, flags)? {
            Some(source) if is_add => source,
            Some(_) => return Err("COPY cannot download a URL; use ADD".to_owned()),
            None => local(stage.source_path(&from, &text), &text, flags, is_add)?,
        });
        history.push(hide_logins(&text));
    }
    for heredoc in &statement.heredocs {
        let content = if heredoc.expands { expander.heredoc(&heredoc.content())? } else { heredoc.content() };
        sources.push(CopySource::Inline { name: file_name(&heredoc.name), content });
        history.push(format!("<<{}", heredoc.name));
    }
    if let Some(checksum) = expander.flag(flags.get("checksum"))? {
        set_checksum(&mut sources, checksum)?;
    }

    let written = expander.word(destination)?;
    let mut destination = stage.absolute(&written);
    if destination != "/" && matches!(written.rsplit('/').next(), Some("" | "." | "..")) {
        destination.push('/');
    }
    let excludes: Vec<_> = flags.all("exclude").map(str::to_owned).collect();
    PathFilter::new(&excludes).map_err(|error| format!("cannot {error}"))?;
    let (mode, link) = (mode.map(ModeChange::parse).transpose()?, flags.switch("link") == Some(true));
    let step = CopyStep { from, sources, destination, owner, mode, excludes, link };
    Ok((StepAction::Copy(step), format!("{} {written} # buildkit", history.join(" "))))
}

/// Returns the step that makes a folder the base of a stage.
pub(super) fn everything(from: FileSource) -> StepAction {
    let sources = vec![CopySource::Path { path: "/".to_owned(), unpack: false, parents: None }];
    let destination = "/".to_owned();
    StepAction::Copy(CopyStep {
        from,
        sources,
        destination,
        owner: None,
        mode: None,
        excludes: Vec::new(),
        link: false,
    })
}

fn local(path: String, text: &str, flags: &StatementFlags, is_add: bool) -> Checked<CopySource> {
    if has_wildcards(&path) {
        Wildcard::new(&path).map_err(|error| format!("cannot {error}"))?;
    }
    let dropped = rooted(text.split_once("/./").map_or("", |(before, _)| before));
    let common = dropped.split('/').zip(path.split('/')).skip(1).take_while(|(one, two)| one == two && !one.is_empty());
    let parents = (flags.switch("parents") == Some(true)).then(|| common.count());
    Ok(CopySource::Path { path, unpack: flags.switch("unpack").unwrap_or(is_add), parents })
}

fn remote(text: &str, flags: &StatementFlags) -> Checked<Option<CopySource>> {
    // This short form names a repository as a context, but a folder in a Dockerfile.
    if text.starts_with("github.com/") {
        return Ok(None);
    }
    if let Some(mut git) = GitSource::parse(text).map_err(|error| format!("cannot {error}"))? {
        git.keep_git_dir = flags.switch("keep-git-dir").unwrap_or(git.keep_git_dir);
        return Ok(Some(CopySource::Git(git)));
    }
    Ok(is_web_url(text).then(|| {
        let path = text.split(['?', '#']).next().and_then(|url| url.splitn(4, '/').nth(3)).unwrap_or_default();
        let name = file_name(&percent_decode_str(path).decode_utf8_lossy());
        CopySource::Url { url: text.to_owned(), name, checksum: None, unpack: flags.switch("unpack") == Some(true) }
    }))
}

fn set_checksum(sources: &mut [CopySource], text: String) -> Checked<()> {
    match sources {
        [CopySource::Url { checksum, .. }] => {
            Digest::parse(&text).map_err(|error| format!("cannot {error}"))?;
            *checksum = Some(text);
        }
        [CopySource::Git(git)] if text.bytes().all(|it| it.is_ascii_hexdigit()) => git.commit = Some(text),
        [CopySource::Git(_)] => return Err(format!("--checksum must be the id of a commit, not {}", quoted(&text))),
        _ => return Err("--checksum needs exactly one source, which is a URL or a git repository".to_owned()),
    }
    Ok(())
}

/// Returns the last name of a path. The result is never empty, `.` or `..`.
pub(super) fn file_name(path: &str) -> String {
    rooted(path).rsplit('/').next().filter(|name| !name.is_empty()).unwrap_or("__unnamed__").to_owned()
}
