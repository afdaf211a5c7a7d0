//! Applies Dockerfile instructions to the configuration of an image, as `import --change` and
//! `commit --change` do. The rules are those of Docker's builder.

use std::time::Duration;

use skep_common::duration;
use skep_image::{ImageConfig, ImageHealthCheck};
use skep_runtime::container::signal;
use skep_wire::build::expand::{Checked, Expander, TextBudget, Variables, json_array, shell_words};

/// Default shell for commands that are not written as a JSON list.
const SHELL: [&str; 2] = ["/bin/sh", "-c"];

/// Minimum for the durations in a health check. The value 0 is also allowed.
const HEALTH_TIME_MIN: Duration = Duration::from_millis(1);

/// An instruction that is invalid or not supported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "apply the change {line:?}: {reason}; supported are CMD, ENTRYPOINT, ENV, EXPOSE, HEALTHCHECK, LABEL, ONBUILD, STOPSIGNAL, USER, VOLUME and WORKDIR"
)]
pub struct ImageChangeError {
    /// The text of the instruction.
    pub line: String,
    /// The reason why the instruction is refused.
    pub reason: String,
}

/// Applies the Dockerfile instructions in `changes` to `config`. Each string in `changes` can have
/// several lines.
///
/// # Errors
/// If an instruction is invalid. The error contains the first invalid instruction.
pub fn apply(config: ImageConfig, changes: &[String]) -> Result<ImageConfig, ImageChangeError> {
    let mut changed = ChangedConfig { config, has_command: false, budget: TextBudget::default() };
    for line in logical_lines(changes) {
        changed.apply(&line).map_err(|reason| ImageChangeError { line, reason })?;
    }
    Ok(changed.config)
}

/// Splits `changes` into instructions. If a line ends with a backslash, the instruction continues
/// on the next line.
fn logical_lines(changes: &[String]) -> Vec<String> {
    let (mut lines, mut open) = (Vec::new(), String::new());
    for line in changes.iter().flat_map(|change| change.lines()).map(str::trim) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        match line.strip_suffix('\\') {
            Some(part) => open.push_str(part),
            None => lines.push(std::mem::take(&mut open) + line),
        }
    }
    lines.extend((!open.is_empty()).then_some(open));
    lines
}

struct ChangedConfig {
    config: ImageConfig,
    /// Whether an earlier instruction has set the image's command (`CMD`).
    has_command: bool,
    budget: TextBudget,
}

impl ChangedConfig {
    fn apply(&mut self, line: &str) -> Checked<()> {
        let (word, rest) = line.split_once(char::is_whitespace).ok_or("it has no argument")?;
        let rest = rest.trim();
        match word.to_ascii_uppercase().as_str() {
            "CMD" => {
                self.config.cmd = self.command(rest)?;
                self.has_command = true;
            }
            "ENTRYPOINT" => {
                self.config.entrypoint = self.command(rest)?;
                // Clear the image's old `CMD`, because it holds the arguments for the old
                // entrypoint. Keep a `CMD` that an earlier instruction has set.
                if !self.has_command {
                    self.config.cmd.clear();
                }
            }
            "ENV" => self
                .pairs(rest)?
                .into_iter()
                .for_each(|(name, value)| set_variable(&mut self.config.env, &name, &value)),
            "EXPOSE" => self.expose(rest)?,
            "HEALTHCHECK" => self.config.health = Some(health_check(rest)?),
            "LABEL" => self.config.labels.extend(self.pairs(rest)?),
            "ONBUILD" => self.config.on_build.push(trigger(rest)?),
            "STOPSIGNAL" => {
                let name = self.expand(rest)?;
                signal::number(&name).ok_or("there is no such signal")?;
                self.config.stop_signal = Some(name);
            }
            "USER" => self.config.user = Some(self.expand(rest)?),
            "VOLUME" => self.add_volumes(rest)?,
            "WORKDIR" => self.set_working_dir(rest)?,
            _ => return Err("the instruction is not supported".to_owned()),
        }
        Ok(())
    }

    fn expand(&self, word: &str) -> Checked<String> {
        let mut variables = Variables::default();
        for (name, value) in self.config.env.iter().filter_map(|entry| entry.split_once('=')) {
            variables.set(name, value);
        }
        Expander::new(&variables, &self.budget, '\\').word(word)
    }

    /// Parses a command, which is either a JSON list of strings or a shell command line.
    fn command(&self, text: &str) -> Checked<Vec<String>> {
        if let Some(list) = json_array(text)? {
            return Ok(list);
        }
        Ok([shell(&self.config), vec![text.to_owned()]].concat())
    }

    /// Parses `NAME=VALUE …`, or the older form `NAME VALUE` for one pair.
    fn pairs(&self, text: &str) -> Checked<Vec<(String, String)>> {
        let words = Vec::from_iter(shell_words(text, Some('\\')));
        let is_old = words.first().is_some_and(|first| !first.contains('='));
        let pairs = if is_old {
            vec![text.split_once(char::is_whitespace).ok_or("it needs NAME=VALUE")?]
        } else {
            words.iter().map(|word| word.split_once('=').ok_or("it needs NAME=VALUE")).collect::<Result<_, _>>()?
        };
        let expand = |(name, value): (&str, &str)| {
            let name = self.expand(name)?;
            if name.is_empty() {
                Err("a name is empty".to_owned())
            } else {
                Ok((name, self.expand(value.trim_start())?))
            }
        };
        pairs.into_iter().map(expand).collect()
    }

    fn expose(&mut self, text: &str) -> Checked<()> {
        for word in text.split_whitespace() {
            for word in self.expand(word)?.split_whitespace() {
                for port in ports(word)? {
                    if !self.config.exposed_ports.contains(&port) {
                        self.config.exposed_ports.push(port);
                    }
                }
            }
        }
        Ok(())
    }

    fn add_volumes(&mut self, text: &str) -> Checked<()> {
        let paths = json_array(text)?.unwrap_or_else(|| text.split_whitespace().map(str::to_owned).collect());
        for path in paths {
            let path = self.expand(path.trim())?;
            if path.is_empty() {
                return Err("the path of a volume is empty".to_owned());
            }
            if !self.config.volumes.contains(&path) {
                self.config.volumes.push(path);
            }
        }
        Ok(())
    }

    /// Sets the working directory. A relative path is added to the current working directory.
    fn set_working_dir(&mut self, text: &str) -> Checked<()> {
        let path = self.expand(text)?;
        let current = self.config.working_dir.as_deref().unwrap_or_default().trim_matches('/');
        self.config.working_dir = Some(match (path.starts_with('/'), current) {
            (true, _) => path,
            (false, "") => format!("/{path}"),
            (false, current) => format!("/{current}/{path}"),
        });
        Ok(())
    }
}

/// Returns the image's shell and the shell's arguments, for example `/bin/sh -c`. The caller
/// appends the command line.
pub(crate) fn shell(image: &ImageConfig) -> Vec<String> {
    if image.shell.is_empty() { SHELL.map(str::to_owned).to_vec() } else { image.shell.clone() }
}

/// Sets an environment variable. If the variable already exists, it keeps its position in the list.
fn set_variable(env: &mut Vec<String>, name: &str, value: &str) {
    let entry = format!("{name}={value}");
    match env.iter_mut().find(|old| old.split_once('=').map_or(old.as_str(), |(old, _)| old) == name) {
        Some(old) => *old = entry,
        None => env.push(entry),
    }
}

/// Parses a text such as `80`, `53/udp` or `8000-8010/tcp` into a list of ports.
fn ports(text: &str) -> Result<Vec<String>, &'static str> {
    const INVALID: &str = "it needs PORT, PORT/PROTOCOL or FIRST-LAST/PROTOCOL";
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let number = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0 && !text.starts_with('+'));
    match (number(first), number(last)) {
        (Some(first), Some(last)) if first <= last && ["tcp", "udp", "sctp"].contains(&protocol.as_str()) => {
            Ok((first..=last).map(|port| format!("{port}/{protocol}")).collect())
        }
        _ => Err(INVALID),
    }
}

fn trigger(text: &str) -> Result<String, &'static str> {
    match text.split_whitespace().next().unwrap_or_default().to_ascii_uppercase().as_str() {
        "ONBUILD" | "FROM" | "MAINTAINER" => Err("ONBUILD cannot contain ONBUILD, FROM or MAINTAINER"),
        _ => Ok(text.to_owned()),
    }
}

/// Parses the arguments of `HEALTHCHECK`: `NONE`, or `[OPTION…] CMD COMMAND`.
fn health_check(text: &str) -> Checked<ImageHealthCheck> {
    if text.eq_ignore_ascii_case("none") {
        return Ok(ImageHealthCheck { test: vec!["NONE".to_owned()], ..ImageHealthCheck::default() });
    }
    let (mut check, mut rest) = (ImageHealthCheck::default(), text);
    while let Some(option) = rest.strip_prefix("--") {
        let (option, after) = option.split_once(char::is_whitespace).ok_or("it needs CMD and a command")?;
        let (name, value) = option.split_once('=').ok_or("an option needs a value")?;
        match name {
            "interval" => check.interval = health_time(value)?,
            "timeout" => check.timeout = health_time(value)?,
            "start-period" => check.start_period = health_time(value)?,
            "start-interval" => check.start_interval = health_time(value)?,
            "retries" => check.retries = value.parse().map_err(|_| "the number of retries is invalid")?,
            _ => return Err("it has an unknown option".to_owned()),
        }
        rest = after.trim_start();
    }
    let (word, command) = rest.split_once(char::is_whitespace).ok_or("it needs CMD and a command")?;
    if !word.eq_ignore_ascii_case("cmd") {
        return Err("it needs CMD and a command".to_owned());
    }
    let command = command.trim();
    check.test = match json_array(command)? {
        Some(program) => [vec!["CMD".to_owned()], program].concat(),
        None => vec!["CMD-SHELL".to_owned(), command.to_owned()],
    };
    Ok(check)
}

fn health_time(text: &str) -> Result<Duration, &'static str> {
    let time = duration::parse(text).ok_or("a duration needs a unit, for example 30s or 1m30s")?;
    if time > Duration::ZERO && time < HEALTH_TIME_MIN { Err("a duration is below 1ms") } else { Ok(time) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn change(config: ImageConfig, lines: &[&str]) -> Result<ImageConfig, ImageChangeError> {
        apply(config, &lines.iter().map(|&line| line.to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn dockerfile_instructions_change_the_image_configuration() {
        let config = change(
            ImageConfig::default(),
            &[
                "entrypoint /run me",
                r#"CMD ["sleep", "1"]"#,
                "ENV A=\"b c\" D=$X\nENV D e\\\nf",
                "# a comment",
                "EXPOSE 80 53/UDP 8000-8001",
                "LABEL k=v \"l m\"='$D'",
                "STOPSIGNAL SIGINT",
                "USER ${D}:1",
                "VOLUME /a /b",
                r#"VOLUME ["/c d", "/a"]"#,
                "WORKDIR /srv/",
                "WORKDIR ${D%x}",
                "ONBUILD RUN make",
                "HEALTHCHECK --interval=1m30s --retries=2 CMD curl -f x",
            ],
        );
        let config = config.unwrap();
        assert_eq!(config.cmd, ["sleep", "1"]);
        assert_eq!(config.entrypoint, ["/bin/sh", "-c", "/run me"]);
        assert_eq!(config.env, ["A=b c", "D=ef"]);
        assert_eq!(config.exposed_ports, ["80/tcp", "53/udp", "8000/tcp", "8001/tcp"]);
        assert_eq!(config.labels.iter().map(|(k, v)| format!("{k}:{v}")).collect::<Vec<_>>(), ["k:v", "l m:$D"]);
        assert_eq!(config.volumes, ["/a", "/b", "/c d"]);
        assert_eq!((config.user.as_deref(), config.working_dir.as_deref()), (Some("ef:1"), Some("/srv/ef")));
        assert_eq!(
            (config.stop_signal.as_deref(), &config.on_build[..]),
            (Some("SIGINT"), &["RUN make".to_owned()][..])
        );
        let health = config.health.unwrap();
        assert_eq!((health.interval, health.retries), (Duration::from_secs(90), 2));
        assert_eq!(health.test, ["CMD-SHELL", "curl -f x"]);
    }

    #[test]
    fn new_entrypoint_removes_the_old_command() {
        let old =
            ImageConfig { cmd: vec!["old".to_owned()], shell: vec!["/bin/bash".to_owned()], ..ImageConfig::default() };
        assert!(change(old.clone(), &[r#"ENTRYPOINT ["/a"]"#]).unwrap().cmd.is_empty());
        assert_eq!(change(old.clone(), &["CMD [x", r#"ENTRYPOINT ["/a"]"#]).unwrap().cmd, ["/bin/bash", "[x"]);
        assert_eq!(change(old, &["USER x"]).unwrap().cmd, ["old"]);
    }

    #[test]
    fn health_check_can_be_turned_off() {
        let test = |line| change(ImageConfig::default(), &[line]).unwrap().health.unwrap().test;
        assert_eq!(test("HEALTHCHECK none"), ["NONE"]);
        assert_eq!(test(r#"healthcheck cmd ["a", "b"]"#), ["CMD", "a", "b"]);
    }

    #[test]
    fn error_message_contains_the_invalid_instruction() {
        for bad in [
            "FROM x",
            "RUN x",
            "CMD",
            "CMD [1]",
            "ENV",
            "ENV a",
            "ENV a=1 b",
            "LABEL =x",
            "EXPOSE 0",
            "EXPOSE 9-8",
            "EXPOSE 80/x",
            "STOPSIGNAL no",
            "USER \"a",
            "VOLUME [\"\"]",
            "ONBUILD FROM x",
            "HEALTHCHECK curl",
            "HEALTHCHECK --interval=5 CMD a",
            "HEALTHCHECK --interval=1us CMD a",
            "HEALTHCHECK --x=5 CMD a",
        ] {
            let error = change(ImageConfig::default(), &["USER x", bad]).unwrap_err();
            assert_eq!(error.line, bad);
        }
    }

    proptest! {
        #[test]
        fn instruction_parser_does_not_panic_on_random_arguments(
            word in prop::sample::select(vec!["CMD", "ENV", "LABEL", "EXPOSE", "HEALTHCHECK", "VOLUME", "WORKDIR", "ONBUILD"]),
            rest in "[ a=$\"'\\\\{}\\[\\]0-9/,-]{0,30}|\\PC{0,30}"
        ) {
            let _ = change(ImageConfig::default(), &[&format!("{word} {rest}")]);
        }
    }
}
