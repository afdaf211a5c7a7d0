//! Writes the Compose file for a folder that has only a Dockerfile, and perhaps a Procfile.

use std::collections::BTreeMap;
use std::io;

use serde_yaml::{Mapping, Value};
use skep_common::disk::if_exists;
use skep_proto::pb;

use super::interpolate::{Interpolator, Variables};
use super::path::absolute;
use super::project::Loader;
use crate::remark::{Place, Remarks, Result};
use crate::yaml::MemoryBudget;

/// The name of the generated file in messages.
const GENERATED: &str = "the Compose file for --http";

/// The port of a Dockerfile that exposes none. The images of web servers inherit it, and each user may listen on it.
const PORT_DEFAULT: u32 = 80;

/// The processes of a Procfile that are no workers. *Source:* Heroku.
const WEB: &str = "web";
const RELEASE: &str = "release";

/// Returns the first TCP port that the last stage of a Dockerfile exposes, or else one of its earlier stages.
fn exposed_port(dockerfile: &str, place: &Place) -> Option<u32> {
    let (mut stages, mut stage, mut values) = (BTreeMap::new(), String::new(), Variables::new());
    let expand = |word: &str, values: &Variables| {
        let (remarks, budget) = (&mut Remarks::default(), &mut MemoryBudget::until(None));
        let mut interpolator = Interpolator { variables: &[values], remarks, budget, private_name: None };
        interpolator.text(word.trim_matches(['"', '\'']), place).unwrap_or_default()
    };
    let lines = dockerfile.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    for line in Vec::from_iter(lines).join("\n").replace("\\\n", " ").to_ascii_lowercase().lines() {
        match Vec::from_iter(line.split_whitespace().filter(|word| !word.starts_with("--"))).as_slice() {
            ["from", base, rest @ ..] => {
                let inherited = stages.get(*base).copied().flatten();
                stage = rest.last().unwrap_or(&"").to_string();
                stages.insert(stage.clone(), inherited);
            }
            ["arg" | "env", name, value] if !name.contains('=') => {
                values.insert(name.to_string(), expand(value, &values));
            }
            ["arg" | "env", pairs @ ..] => {
                for (name, value) in pairs.iter().filter_map(|it| it.split_once('=')) {
                    values.insert(name.to_owned(), expand(value, &values));
                }
            }
            ["expose", ports @ ..] => {
                let number = |word: &&str| expand(word, &values).trim_end_matches("/tcp").parse::<u16>().ok();
                let own: &mut Option<u16> = stages.entry(stage.clone()).or_default();
                *own = own.or(ports.iter().find_map(number));
            }
            _ => {}
        }
    }
    stages.get(&stage).copied().flatten().map(u32::from)
}

fn mapping<const N: usize>(entries: [(&str, Value); N]) -> Mapping {
    entries.into_iter().map(|(key, value)| (key.into(), value)).collect()
}

impl Loader<'_> {
    /// Returns the text of a file in the working directory, unless it is missing.
    fn optional_text(&mut self, name: &str) -> Result<Option<String>> {
        let path = absolute(&self.options.working_directory, name);
        if_exists(self.lossy_text(&path)?).map_err(|error| self.place(&path).error(error.to_string()))
    }

    /// Returns the commands of the Procfile by their names.
    fn processes(&mut self) -> Result<BTreeMap<String, String>> {
        let (text, mut processes) = (self.optional_text("Procfile")?.unwrap_or_default(), BTreeMap::new());
        let place = self.place(&absolute(&self.options.working_directory, "Procfile"));
        for (line, number) in
            text.lines().map(str::trim).zip(1..).filter(|it| !it.0.is_empty() && !it.0.starts_with('#'))
        {
            let is_name = |name: &str| name.chars().all(|it| it.is_ascii_alphanumeric() || "-_".contains(it));
            match line.split_once(':').map(|(name, command)| (name.trim(), command.trim())) {
                Some((name, command)) if is_name(name) && !name.is_empty() && !command.is_empty() => {
                    processes.insert(name.to_owned(), command.to_owned());
                }
                _ => return Err(place.at_line(number).error("this line is no process; write NAME: COMMAND")),
            }
        }
        Ok(processes)
    }

    /// Generates the Compose file of the working directory, and returns its path. `missing` is the path of the usual one.
    pub(super) fn file_for_dockerfile(&mut self, missing: &str) -> Result<String> {
        let (options, missing) = (self.options, self.place(missing));
        let mut texts = ["Dockerfile", "dockerfile", "Containerfile"].into_iter().map(|name| self.optional_text(name));
        let Some(dockerfile) = texts.find_map(Result::transpose).transpose()? else {
            let advice = "add a Dockerfile that builds and starts the program, or name a file with -c FILE";
            return Err(missing.error(format!("this folder has no such file, and no Dockerfile; {advice}")));
        };
        let Some(route) = &options.http else {
            let advice = "add --http HOST to deploy its Dockerfile, or name a file with -c FILE";
            return Err(missing.error(format!("this folder has no such file; {advice}")));
        };
        // The hosts may be variables, so only the rest of the address is read.
        let address = route.split(['/', '=']).next().unwrap_or_default();
        let written =
            address.rsplit_once(':').and_then(|(_, rest)| format!("host:{}", rest.split(',').next()?).parse().ok());
        let written = written.map(|route: pb::HttpRoute| route.port);
        let port = written.or_else(|| exposed_port(&dockerfile, &missing)).unwrap_or(PORT_DEFAULT).to_string();
        let env_file: Value = match options.env_files.as_slice() {
            [] => vec![mapping([("path", ".env".into()), ("required", false.into())])].into(),
            paths => Vec::from_iter(paths.iter().map(|path| path.replace('$', "$$"))).into(),
        };
        let (processes, mut services) = (self.processes()?, Mapping::new());
        for name in processes.keys().map(String::as_str).chain([WEB]) {
            let mut service = mapping([("build", ".".into()), ("env_file", env_file.clone())]);
            if let Some(command) = processes.get(name) {
                service.insert("command".into(), vec!["sh", "-c", &command.replace('$', "$$")].into());
                service.insert("init".into(), true.into());
            }
            if name == WEB {
                service.extend(mapping([
                    ("environment", mapping([("PORT", port.as_str().into())]).into()),
                    ("expose", vec![port.as_str()].into()),
                    ("x-skep", mapping([("http", route.as_str().into())]).into()),
                ]));
            } else {
                // The health check of the image is that of the server.
                service.insert("healthcheck".into(), mapping([("disable", true.into())]).into());
            }
            if name != RELEASE && processes.contains_key(RELEASE) {
                let condition = mapping([("condition", "service_completed_successfully".into())]);
                service.insert("depends_on".into(), mapping([(RELEASE, condition.into())]).into());
            }
            services.insert(name.into(), service.into());
        }
        let text = serde_yaml::to_string(&mapping([("services", services.into())])).map_err(io::Error::other);
        let path = absolute(&options.working_directory, GENERATED);
        self.generated = text.as_ref().ok().cloned();
        self.read_ahead.insert(path.clone(), text);
        Ok(path)
    }

    /// Adds a notice if a Compose file of the user takes the place of the generated one.
    pub(super) fn mention_unused_route(&mut self, first_file: &str) {
        if self.options.http.is_some() && !first_file.ends_with(GENERATED) {
            self.remarks
                .notice(&self.place(first_file), "--http has no effect beside this file; write \"x-skep.http\"");
        }
    }
}
