//! Recognizes mounted configuration files. Compose files often mount them without `:ro`, but they need no backup.
//!
//! Only the name can tell: a single file may also be a database, and a folder in `/etc` may hold keys.

use std::path::Path;

use skep_proto::model::data::is_path;

/// The list lacks `json`, because programs also keep their state in such files, as in `acme.json`.
const EXTENSIONS: [&str; 11] = ["cfg", "cnf", "conf", "env", "hcl", "ini", "properties", "sh", "toml", "yaml", "yml"];

const NAMES: [&str; 3] = [".env", "Caddyfile", "Corefile"];

/// The files that describe a machine.
const MACHINE_FILES: [&str; 6] =
    ["/etc/group", "/etc/hostname", "/etc/hosts", "/etc/machine-id", "/etc/os-release", "/etc/passwd"];

/// Returns whether a mount is a configuration file on the host. `target` is its path in the container.
pub(super) fn is_config_file(source: &str, target: &str) -> bool {
    let has_such_name = |path: &Path| {
        path.extension().is_some_and(|extension| EXTENSIONS.iter().any(|known| extension == *known))
            || NAMES.iter().any(|name| path.ends_with(name))
    };
    is_path(source)
        && (MACHINE_FILES.contains(&source) || has_such_name(Path::new(source)) || has_such_name(Path::new(target)))
}
