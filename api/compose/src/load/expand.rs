//! Replaces the short Compose syntax by the long syntax, and makes all paths absolute.
//!
//! A value of the wrong type is left unchanged here. The conversion refuses it later.

use super::path::absolute;
use crate::remark::{Place, Result};
use crate::yaml::{MAP_BYTES, Map, Value, YamlNode};

/// Marks a bind mount whose source was a relative path.
pub(crate) const RELATIVE_KEY: &str = "x-skep-relative";

/// Expands the values of one file.
pub(super) struct Expander<'a> {
    /// Relative paths are relative to this folder.
    pub(super) folder: &'a str,
    /// The folder that `~` stands for.
    pub(super) home: Option<&'a str>,
    /// Whether interpolation was skipped. If so, values that contain variables are not expanded.
    pub(super) keeps_variables: bool,
}

impl Expander<'_> {
    /// Returns an upper limit for the memory that the long syntax adds to a document.
    pub(super) fn added_bytes(document: &mut YamlNode) -> usize {
        let keys = ["ports", "volumes", "devices", "env_file", "secrets", "configs", "depends_on"];
        let count = |service: &mut YamlNode| keys.iter().map(|key| children(service, key).len()).sum::<usize>();
        children(document, "services").into_iter().map(count).sum::<usize>() * 2 * MAP_BYTES
    }

    pub(super) fn document(&self, document: &mut YamlNode) -> Result<()> {
        for section in ["networks", "volumes", "secrets", "configs"] {
            for object in children(document, section) {
                pairs_to_map(object.get_mut("labels"))?;
                self.path(object.get_mut("file"))?;
            }
        }
        // A volume with the mount option `bind` is a bind mount, so its `device` is a path.
        for options in children(document, "volumes").into_iter().filter_map(|volume| volume.get_mut("driver_opts")) {
            if options.text_of("o").split(',').any(|option| matches!(option, "bind" | "rbind"))
                && !options.text_of("device").starts_with(['/', '{'])
            {
                self.path(options.get_mut("device"))?;
            }
        }
        children(document, "services").into_iter().try_for_each(|service| self.service(service))
    }

    fn service(&self, service: &mut YamlNode) -> Result<()> {
        for key in ["environment", "labels", "annotations", "sysctls"] {
            pairs_to_map(service.get_mut(key))?;
        }
        pairs_to_map(service.get_mut("deploy").and_then(|deploy| deploy.get_mut("labels")))?;
        for key in ["pre_start", "post_start", "pre_stop"] {
            children(service, key).into_iter().try_for_each(|hook| pairs_to_map(hook.get_mut("environment")))?;
        }
        for key in ["dns", "dns_search", "tmpfs", "env_file", "label_file"] {
            if let Some(node) = service.get_mut(key).filter(|node| node.text().is_some()) {
                node.value = Value::List(vec![YamlNode::new(&node.place, node.value.clone())]);
            }
        }
        names_to_map(service.get_mut("networks"), &[]);
        names_to_map(service.get_mut("depends_on"), &[("condition", "service_started"), ("required", "true")]);
        hosts_to_list(service.get_mut("extra_hosts"));
        self.items(service, "ports", port)?;
        self.items(service, "volumes", volume)?;
        self.items(service, "devices", device)?;
        self.items(service, "env_file", |text, place| Ok(YamlNode::from_pairs(place, &[("path", text)])))?;
        for key in ["secrets", "configs"] {
            self.items(service, key, |text, place| Ok(YamlNode::from_pairs(place, &[("source", text)])))?;
        }
        children(service, "env_file").into_iter().try_for_each(|file| self.path(file.get_mut("path")))?;
        children(service, "label_file").into_iter().try_for_each(|file| self.path(Some(file)))?;
        for bind in children(service, "volumes").into_iter().filter(|mount| mount.text_of("type") == "bind") {
            if !bind.text_of("source").starts_with(['/', '~']) {
                bind.insert(RELATIVE_KEY, YamlNode::from_text(&bind.place, "true"));
            }
            self.path(bind.get_mut("source"))?;
        }
        service.get_mut("build").map_or(Ok(()), |build| self.build(build))
    }

    fn build(&self, build: &mut YamlNode) -> Result<()> {
        if let Some(context) = build.text().filter(|text| !text.is_empty()) {
            build.value = YamlNode::from_pairs(&build.place, &[("context", context)]).value;
        }
        for key in ["args", "labels", "additional_contexts", "ssh"] {
            pairs_to_map(build.get_mut(key))?;
        }
        hosts_to_list(build.get_mut("extra_hosts"));
        self.items(build, "secrets", |text, place| Ok(YamlNode::from_pairs(place, &[("source", text)])))?;
        children(build, "ssh").into_iter().try_for_each(|key| self.path(Some(key)))?;
        children(build, "additional_contexts").into_iter().try_for_each(|it| self.path(Some(it).filter(is_folder)))?;
        self.path(build.get_mut("context").filter(is_folder))
    }

    /// Expands each text item of a list. Other items stay unchanged.
    fn items(&self, service: &mut YamlNode, key: &str, expand: fn(&str, &Place) -> Result<YamlNode>) -> Result<()> {
        let Some(YamlNode { value: Value::List(items), .. }) = service.get_mut(key) else { return Ok(()) };
        for item in items {
            if let Some(text) = self.final_text(item) {
                item.value = expand(text, &item.place)?.value;
            }
        }
        Ok(())
    }

    fn path(&self, node: Option<&mut YamlNode>) -> Result<()> {
        let Some(node) = node else { return Ok(()) };
        let Some(path) = self.final_text(node).filter(|path| !path.is_empty()) else { return Ok(()) };
        let path = match (path.strip_prefix('~'), self.home) {
            (None, _) => absolute(self.folder, path),
            (Some(rest), Some(home)) => absolute(home, rest.trim_start_matches('/')),
            (Some(_), None) => return Err(node.place.error("\"~\" needs the variable HOME; write an absolute path")),
        };
        node.value = Value::Text { text: path, is_plain: false };
        Ok(())
    }

    fn final_text<'n>(&self, node: &'n YamlNode) -> Option<&'n str> {
        node.text().filter(|text| !(self.keeps_variables && text.contains('$')))
    }
}

/// Returns whether a build context is a path, and no URL, image or service.
fn is_folder(context: &&mut YamlNode) -> bool {
    let first = context.text().and_then(|text| text.split('/').next()).unwrap_or_default();
    !first.contains(':') && first != "github.com"
}

fn children<'a>(node: &'a mut YamlNode, key: &str) -> Vec<&'a mut YamlNode> {
    node.get_mut(key).map(YamlNode::children_mut).unwrap_or_default()
}

/// Replaces a list of `NAME=value` by a mapping. A name without a value gets null.
fn pairs_to_map(node: Option<&mut YamlNode>) -> Result<()> {
    let Some(node) = node else { return Ok(()) };
    let Value::List(items) = &node.value else { return Ok(()) };
    let mut map = Map::new();
    for item in items {
        let text = item.text().ok_or_else(|| {
            item.place.error("this item must be a text; write NAME=value, in quotes if it contains \": \"")
        })?;
        match text.split_once('=') {
            Some((name, value)) => map.insert(name.to_owned(), YamlNode::from_text(&item.place, value)),
            None => map.insert(text.to_owned(), YamlNode::new(&item.place, Value::Null)),
        };
    }
    node.value = Value::Map(map);
    Ok(())
}

/// Replaces a list of names by a mapping in which each name has the given settings.
fn names_to_map(node: Option<&mut YamlNode>, settings: &[(&str, &str)]) {
    let Some(node) = node else { return };
    let Value::List(items) = &node.value else { return };
    let entry = |item: &YamlNode| Some((item.text()?.to_owned(), YamlNode::from_pairs(&item.place, settings)));
    if let Some(map) = items.iter().map(entry).collect() {
        node.value = Value::Map(map);
    }
}

/// Converts a mapping of host names and addresses to a list of `NAME=ADDRESS`.
fn hosts_to_list(node: Option<&mut YamlNode>) {
    let Some(node) = node else { return };
    let Some(map) = node.map() else { return };
    let lines = map.iter().flat_map(|(name, value)| {
        let addresses = if let Value::List(items) = &value.value { &items[..] } else { std::slice::from_ref(value) };
        addresses
            .iter()
            .map(move |ip| YamlNode::from_text(&ip.place, format!("{name}={}", ip.text().unwrap_or_default())))
    });
    node.value = Value::List(lines.collect());
}

/// Expands `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`.
fn port(text: &str, place: &Place) -> Result<YamlNode> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let mut parts = ports.rsplitn(3, ':');
    let [target, published, address] = [(); 3].map(|()| parts.next().unwrap_or_default());
    if target.is_empty() {
        return Err(
            place.error(format!("{text:?} has no port of the container; write PUBLISHED:TARGET, as in 8080:80"))
        );
    }
    let pairs = [("target", target), ("published", published), ("host_ip", address), ("protocol", protocol)];
    Ok(YamlNode::from_pairs(place, &pairs))
}

/// Expands `[SOURCE:]TARGET[:OPTIONS]`.
fn volume(text: &str, place: &Place) -> Result<YamlNode> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => ("", target, ""),
        [target, options @ ("ro" | "rw")] => ("", target, options),
        [source, target] if !source.is_empty() => (source, target, ""),
        [source, target, options] if !source.is_empty() => (source, target, options),
        _ => return Err(place.error(format!("{text:?} is not a mount; write SOURCE:TARGET, as in data:/var/lib/db"))),
    };
    let is_bind = source.starts_with(['/', '.', '~']);
    let kind = if is_bind { "bind" } else { "volume" };
    let mut mount = vec![("type", kind), ("source", source), ("target", target)];
    let mut settings = if is_bind { vec![("create_host_path", "true")] } else { Vec::new() };
    for option in options.split(',') {
        match option {
            "" | "rw" => {}
            "ro" => mount.push(("read_only", "true")),
            "cached" | "delegated" | "consistent" => mount.push(("consistency", option)),
            "z" | "Z" => settings.push(("selinux", option)),
            "nocopy" if !is_bind => settings.push(("nocopy", "true")),
            "shared" | "rshared" | "slave" | "rslave" | "private" | "rprivate" if is_bind => {
                settings.push(("propagation", option));
            }
            _ => return Err(place.error(format!("{option:?} is not an option of a {kind} mount; write ro or rw"))),
        }
    }
    let mut mount = YamlNode::from_pairs(place, &mount);
    if !settings.is_empty() {
        mount.insert(kind, YamlNode::from_pairs(place, &settings));
    }
    Ok(mount)
}

/// Expands `SOURCE[:TARGET][:PERMISSIONS]`.
fn device(text: &str, place: &Place) -> Result<YamlNode> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, permissions) = match parts[..] {
        [source] => (source, source, ""),
        [source, permissions] if !permissions.starts_with('/') => (source, source, permissions),
        [source, target] => (source, target, ""),
        [source, target, permissions] => (source, target, permissions),
        _ => {
            return Err(place.error(format!("{text:?} is not a device; write SOURCE:TARGET, as in /dev/sda:/dev/xvda")));
        }
    };
    Ok(YamlNode::from_pairs(place, &[("source", source), ("target", target), ("permissions", permissions)]))
}
