//! Computes the command, the environment and the working directory of a container. The values come
//! from the container spec and the image defaults.

use std::collections::BTreeMap;

use skep_image::ImageConfig;

use super::ContainerSpec;

/// Default value of `PATH`. *Source:* Docker.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Environment variable that sets the terminal type, for programs that run in a terminal. *Source:*
/// Docker.
pub const TERM: &str = "TERM=xterm";

/// Returns the program and its arguments. As in Docker, an entrypoint in the spec replaces both the
/// image's entrypoint and the image's command. With the entrypoint `[""]`, the spec's arguments are
/// the whole command.
#[must_use]
pub fn command(spec: &ContainerSpec, image: &ImageConfig) -> Vec<String> {
    if spec.entrypoint == [""] {
        return spec.args.clone();
    }
    let (entrypoint, arguments) = match (spec.entrypoint.is_empty(), spec.args.is_empty()) {
        (false, _) => (&spec.entrypoint, &spec.args),
        (true, false) => (&image.entrypoint, &spec.args),
        (true, true) => (&image.entrypoint, &image.cmd),
    };
    [entrypoint.as_slice(), arguments].concat()
}

/// Returns the environment variables of the program. The spec's variables override the image's
/// variables, which override the defaults for `PATH` and `HOSTNAME`. A spec entry without `=`
/// unsets that variable.
#[must_use]
pub fn environment(spec: &ContainerSpec, image: &ImageConfig, hostname: &str) -> Vec<String> {
    let mut defaults = vec![format!("PATH={PATH}"), format!("HOSTNAME={hostname}")];
    if spec.terminal {
        defaults.push(TERM.to_owned());
    }
    merge_variables(defaults.iter().chain(&image.env).chain(&spec.env))
}

/// Merges a list of variables, where later entries override earlier ones. `NAME=value` sets a
/// variable, and a name without `=` removes the variable.
#[must_use]
pub(crate) fn merge_variables<'a>(entries: impl Iterator<Item = &'a String>) -> Vec<String> {
    // The variables by name, each with its position in the result. A variable that is set again
    // keeps its position.
    let mut env: BTreeMap<&str, (usize, &String)> = BTreeMap::new();
    for (place, entry) in entries.enumerate() {
        match entry.split_once('=') {
            Some((name, _)) => env.entry(name).or_insert((place, entry)).1 = entry,
            None => drop(env.remove(entry.as_str())),
        }
    }
    let mut env: Vec<(usize, &String)> = env.into_values().collect();
    env.sort_unstable();
    env.into_iter().map(|(_, entry)| entry.clone()).collect()
}

/// Returns the working directory as an absolute path.
#[must_use]
pub fn workdir(spec: &ContainerSpec, image: &ImageConfig) -> String {
    absolute(spec.workdir.as_deref().or(image.working_dir.as_deref()).unwrap_or("/"))
}

/// Makes a path inside a container absolute. A relative path is treated as relative to `/`.
#[must_use]
pub fn absolute(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|t| (*t).to_owned()).collect()
    }

    fn image() -> ImageConfig {
        let (entrypoint, cmd) = (own(&["/entry"]), own(&["serve"]));
        ImageConfig { entrypoint, cmd, env: own(&["A=image", "B=image"]), ..ImageConfig::default() }
    }

    #[test]
    fn entrypoint_in_the_spec_overrides_the_command_of_the_image() {
        let cases: [(&[&str], &[&str], &[&str]); 6] = [
            (&[""], &["x", "y"], &["x", "y"]),
            (&[""], &[], &[]),
            (&[], &[], &["/entry", "serve"]),
            (&[], &["x"], &["/entry", "x"]),
            (&["/mine"], &[], &["/mine"]),
            (&["/mine"], &["x"], &["/mine", "x"]),
        ];
        for (entrypoint, args, expected) in cases {
            let spec = ContainerSpec { entrypoint: own(entrypoint), args: own(args), ..ContainerSpec::default() };
            assert_eq!(command(&spec, &image()), own(expected));
        }
    }

    #[test]
    fn spec_can_override_environment_variables_of_the_image() {
        let spec = ContainerSpec { env: own(&["B=mine", "A", "C=new=er", "NONE"]), ..ContainerSpec::default() };
        let env = environment(&spec, &image(), "web");
        assert_eq!(env[1..], own(&["HOSTNAME=web", "B=mine", "C=new=er"]));
    }

    #[test]
    fn relative_working_directory_becomes_absolute() {
        let spec = ContainerSpec { workdir: Some("srv".to_owned()), ..ContainerSpec::default() };
        assert_eq!(workdir(&spec, &image()), "/srv");
        assert_eq!(workdir(&ContainerSpec::default(), &image()), "/");
    }
}
