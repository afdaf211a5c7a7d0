//! Loads a Compose project and converts it to a stack. Zero bytes separate the files of the input.
//!
//! Properties: the result is the same each time. The printed form of an accepted project can be loaded.

use std::io;

use skep_compose::{ComposeError, LoadOptions, ProjectFiles, load};

const NAMES: [&str; 3] = ["compose.yaml", "b.yaml", ".env"];

struct InputFiles<'a>(Vec<&'a [u8]>);

impl ProjectFiles for InputFiles<'_> {
    fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        let found = NAMES.iter().zip(&self.0).find(|(name, _)| path.strip_prefix("/app/") == Some(name));
        found.map(|(_, text)| text.to_vec()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn time_zone_rule(&self, _name: &str) -> Result<String, String> {
        Ok("UTC0".to_owned())
    }
}

pub(super) fn check(input: &[u8]) -> bool {
    let mut files = InputFiles(input.splitn(NAMES.len(), |byte| *byte == 0).collect());
    let Ok(printed) = print(&files) else { return false };
    assert_eq!(print(&files).as_ref(), Ok(&printed));
    files.0[0] = printed.as_bytes();
    if let Err(error) = load(&options(), &files) {
        panic!("{error}\n{printed}");
    }
    true
}

fn options() -> LoadOptions {
    LoadOptions { files: vec![NAMES[0].to_owned()], working_directory: "/app".to_owned(), ..LoadOptions::default() }
}

/// Returns the printed form of a project that can be converted.
fn print(files: &InputFiles<'_>) -> Result<String, ComposeError> {
    let project = load(&options(), files)?;
    project.stack_with_builds(files)?;
    Ok(project.to_yaml())
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    super::bytes_of(&[
        "%YAML 1.1\n---\nx-a: &a\n  image: !!str \"a\\x62\" # ä\nservices:\n  a:\n    <<: [*a]\n    command: >-\n      a 'b'\n    \
         labels:\n      ? c\n      : |+\n        d\n",
        "services: {a: {extends: {file: b.yaml, service: b}, ports: !reset [], env_file: .env}}\0\
         services: {b: {image: 'a:${A:-${B?c}}', environment: [B, C=$$]}}\0A=1\nexport B=\"$A\\n\"",
        "include: [b.yaml]\nservices: {a: {image: a, depends_on: {b: {condition: service_healthy}}}}\0\
         services: {b: {build: {context: ., args: [A=1]}, healthcheck: {test: a, interval: 1m2s, retries: 0x3}}}",
        "services: {a: {image: a, ports: ['80-81:90-91/udp', {target: 1}], volumes: ['v:/v:ro', './a:/a'], tmpfs: /t, \
         networks: {n: {aliases: [b]}}, secrets: [{source: s, mode: 0440}], configs: [c]}}\nvolumes: {v: }\n\
         networks: {n: {ipam: {config: [{subnet: 10.1.0.0/24}]}}}\nsecrets: {s: {file: b.yaml}}\nconfigs: {c: {content: a}}\0a",
        "services: {a: {image: a, ulimits: {nofile: 9}, extra_hosts: ['a:10.0.0.1'], pre_start: [{command: a}], deploy: \
         {replicas: 2, resources: {limits: {cpus: 0.5, memory: 1.5g}}, update_config: {delay: 1s}, \
         placement: {constraints: [node.role==manager]}}}}",
    ])
}
