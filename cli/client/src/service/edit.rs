//! Applies the flags of `service update` to a spec. This file does no I/O.
//!
//! Old elements are removed from a list before new elements are added. So one command can replace
//! an element. As in Docker, removing a missing element is not an error. The user gets a warning,
//! because it may be a typo.

use std::collections::BTreeMap;

use skep_proto::model::{PortConfig, ServiceSpec};

use super::update::{ListEdits, ServiceUpdateFlags};
use crate::error::usage;
use crate::flags::env::{Lookup, edit_variables, has_variable};
use crate::flags::labels::edit_labels;
use crate::flags::placement::{capability, constraint, host, name_server, preference};
use crate::flags::ports::{PortRemoval, note_opened, ports};
use crate::flags::values::read_all;
use crate::flags::words::words;

impl ServiceUpdateFlags {
    /// Changes the spec as the flags describe.
    ///
    /// # Errors
    /// If the value of a flag is invalid.
    pub(super) fn edit(&self, spec: &mut ServiceSpec, lookup: Lookup<'_>) -> anyhow::Result<()> {
        if let Some(image) = &self.image {
            spec.task.container.image.clone_from(image);
        }
        if let Some(text) = &self.args {
            spec.task.container.args = words(text)?;
        }
        if self.force {
            spec.task.force_update = spec.task.force_update.saturating_add(1);
        }
        self.settings.apply(spec)?;
        self.lists.apply(spec, lookup)?;
        self.routes.apply(spec)
    }
}

impl ListEdits {
    fn apply(&self, spec: &mut ServiceSpec, lookup: Lookup<'_>) -> anyhow::Result<()> {
        edit_labels(&mut spec.labels, &self.label_rm, &self.label_add)?;
        edit_labels(&mut spec.task.container.labels, &self.container_label_rm, &self.container_label_add)?;
        edit_variables(&mut spec.task.container.env, &self.env_rm, &self.env_add, lookup)?;
        let constraints = &mut spec.task.placement.constraints;
        edit(constraints, &read_all(&self.constraint_rm, constraint)?, read_all(&self.constraint_add, constraint)?);
        self.placement.apply(&mut spec.task)?;
        let spread = &mut spec.task.placement.spread;
        edit(spread, &read_all(&self.placement_pref_rm, preference)?, read_all(&self.placement_pref_add, preference)?);
        let container = &mut spec.task.container;
        let gone = read_all(&self.host_rm, |text| host_entries(text, &container.hosts))?.concat();
        if !gone.is_empty() {
            container.hosts = single_hosts(&container.hosts).collect();
        }
        edit(&mut container.hosts, &gone, read_all(&self.host_add, host)?);
        edit(&mut container.dns, &read_all(&self.dns_rm, name_server)?, read_all(&self.dns_add, name_server)?);
        self.edit_ports(&mut spec.ports)?;
        note_opened(spec, &self.publish_add)?;
        self.edit_capabilities(spec);
        self.options.apply(&mut spec.task.container).map(drop)
    }

    /// Returns a message for each attempt to remove a list element that does not exist.
    ///
    /// # Errors
    /// If the value of a flag is invalid.
    pub(super) fn missing(&self, spec: &ServiceSpec) -> anyhow::Result<Vec<String>> {
        let (container, placement) = (&spec.task.container, &spec.task.placement);
        let label = |kind: &str, labels: &BTreeMap<String, String>, keys: &[String]| {
            let missing = keys.iter().filter(|key| !labels.contains_key(*key));
            missing.map(|key| format!("no {kind} {key:?}, so none was removed")).collect::<Vec<_>>()
        };
        let mut missing = label("label", &spec.labels, &self.label_rm);
        missing.extend(label("container label", &container.labels, &self.container_label_rm));
        let mut add = |kind: &str, text: &str| missing.push(format!("no {kind} {text:?}, so none was removed"));
        self.env_rm.iter().filter(|name| !has_variable(&container.env, name)).for_each(|name| add("variable", name));
        absent(&self.constraint_rm, constraint, &placement.constraints)?.for_each(|text| add("constraint", text));
        absent(&self.placement_pref_rm, preference, &placement.spread)?
            .for_each(|text| add("placement preference", text));
        for text in &self.host_rm {
            if host_entries(text, &container.hosts)?.is_empty() {
                add("host entry", text);
            }
        }
        absent(&self.dns_rm, name_server, &container.dns)?.for_each(|text| add("name server", text));
        missing.extend(self.placement.apply(&mut spec.task.clone())?);
        let gone = read_all(&self.publish_rm, PortRemoval::read)?;
        let unknown = gone.iter().filter(|gone| !spec.ports.iter().any(|port| gone.covers(port)));
        missing.extend(unknown.map(|gone| gone.not_found_message(&spec.ports)));
        missing.extend(self.options.apply(&mut container.clone())?);
        Ok(missing)
    }

    /// Removes and adds published ports. A new port replaces an old port with the same published
    /// number and protocol. If the two ports have different bind addresses, the function fails,
    /// because the user probably wants both ports. However, it keeps both ports if their addresses
    /// do not overlap, and all other fields are equal. A new port without a
    /// published number replaces only an identical port.
    fn edit_ports(&self, current: &mut Vec<PortConfig>) -> anyhow::Result<()> {
        let gone = read_all(&self.publish_rm, PortRemoval::read)?;
        current.retain(|port| !gone.iter().any(|gone| gone.covers(port)));
        let added = read_all(&self.publish_add, ports)?.concat();
        let replaces = |new: &PortConfig, old: &PortConfig| match new.published {
            0 => new == old,
            number => (number, new.protocol) == (old.published, old.protocol) && !new.pairs_with(old),
        };
        let changes_address =
            |old: &&PortConfig| added.iter().any(|new| replaces(new, old) && new.bind_address != old.bind_address);
        if let Some(old) = current.iter().find(changes_address) {
            return Err(address_conflict(old));
        }
        current.retain(|old| !added.iter().any(|new| replaces(new, old)));
        current.extend(added);
        Ok(())
    }

    /// Adds and drops capabilities. Adding and dropping cancel each other. For example, adding a
    /// dropped capability only removes it from the list of dropped capabilities.
    fn edit_capabilities(&self, spec: &mut ServiceSpec) {
        let container = &mut spec.task.container;
        let added: Vec<String> = self.cap_add.iter().map(|text| capability(text)).collect();
        let dropped: Vec<String> =
            self.cap_drop.iter().map(|text| capability(text)).filter(|n| !added.contains(n)).collect();
        let (undone, undone_drops) = (
            dropped.iter().filter(|name| container.cap_add.contains(name)).cloned().collect::<Vec<_>>(),
            added.iter().filter(|name| container.cap_drop.contains(name)).cloned().collect::<Vec<_>>(),
        );
        edit(&mut container.cap_add, &dropped, without(added, &undone_drops));
        edit(&mut container.cap_drop, &undone_drops, without(dropped, &undone));
    }
}

/// Returns the error for a new port that has the same number as an existing port, but a different
/// bind address.
fn address_conflict(old: &PortConfig) -> anyhow::Error {
    let PortConfig { published, target, protocol, .. } = old;
    let address = old.bind_address.map_or_else(|| "all addresses".to_owned(), |address| address.to_string());
    usage(format!(
        "failed to publish port {published}: the service already publishes it on {address}, and a number can have \
         only one target, and no addresses that overlap; choose another number, or add --publish-rm \
         {published}:{target}/{protocol} to replace the port"
    ))
}

/// Returns the host entries that match a value of `--host-rm`. As in Docker, a hostname without an
/// address matches all entries for that hostname.
fn host_entries(text: &str, hosts: &[String]) -> anyhow::Result<Vec<String>> {
    let exact = text.contains(':').then(|| host(text)).transpose()?;
    let is_selected = |entry: &String| match &exact {
        Some(exact) => entry == exact,
        None => entry.split_once(' ').is_some_and(|(_, name)| name == text),
    };
    Ok(single_hosts(hosts).filter(is_selected).collect())
}

/// Returns one host entry for each name, because an entry can have aliases.
fn single_hosts(hosts: &[String]) -> impl Iterator<Item = String> + '_ {
    hosts.iter().flat_map(|entry| {
        let mut words = entry.split_whitespace();
        let address = words.next().unwrap_or_default();
        words.map(move |name| format!("{address} {name}"))
    })
}

/// Returns the flag values that are not in the existing list.
fn absent<'a, T: PartialEq>(
    texts: &'a [String],
    one: impl Fn(&str) -> anyhow::Result<T>,
    there: &'a [T],
) -> anyhow::Result<impl Iterator<Item = &'a String>> {
    let meant = read_all(texts, one)?;
    Ok(texts.iter().zip(meant).filter(|(_, item)| !there.contains(item)).map(|(text, _)| text))
}

fn edit<T: PartialEq>(current: &mut Vec<T>, remove: &[T], add: Vec<T>) {
    current.retain(|item| !remove.contains(item));
    for item in add {
        if !current.contains(&item) {
            current.push(item);
        }
    }
}

fn without(items: Vec<String>, others: &[String]) -> Vec<String> {
    items.into_iter().filter(|item| !others.contains(item)).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use skep_proto::model::{MinAvailable, Mode, ServiceName, TaskSpec, UpdateConfig};

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        flags: ServiceUpdateFlags,
    }

    fn start() -> ServiceSpec {
        let mut task = TaskSpec::default();
        task.container.image = "busybox:1".into();
        task.container.env = vec!["A=1".into(), "B=2".into()];
        task.container.cap_add = vec!["CAP_NET_ADMIN".into()];
        task.container.cap_drop = vec!["CAP_CHOWN".into()];
        task.placement.constraints = vec![constraint("node.role==manager").unwrap()];
        ServiceSpec {
            name: ServiceName::new("web").unwrap(),
            labels: [("a".to_owned(), "1".to_owned())].into(),
            task: task.into(),
            mode: Mode::Replicated { replicas: 2 },
            job: skep_proto::model::JobSettings::default(),
            ports: ports("8080:80").unwrap(),
            endpoint_mode: Default::default(),
            update: UpdateConfig::default(),
            rollback: UpdateConfig::default(),
            autoscale: None,
            routes: Vec::new(),
            min_available: MinAvailable::default(),
        }
    }

    fn edited(line: &str) -> ServiceSpec {
        let words = ["update"].into_iter().chain(line.split_whitespace()).chain(["web"]);
        let mut spec = start();
        TestCommand::try_parse_from(words).unwrap().flags.edit(&mut spec, &|_| None).unwrap();
        spec
    }

    #[test]
    fn update_without_flags_does_not_change_the_spec() {
        assert_eq!(edited(""), start());
        assert_eq!(edited("--env-rm GONE --constraint-rm a==b -d"), start());
    }

    #[test]
    fn service_update_leaves_unspecified_fields_unchanged() {
        let spec = edited("--image busybox:2 --replicas 5 --force --limit-memory 1m --args x");
        assert_eq!(spec.task.container.image, "busybox:2");
        assert_eq!(spec.mode, Mode::Replicated { replicas: 5 });
        assert_eq!((spec.task.force_update, spec.task.limits.memory_bytes), (1, 1 << 20));
        assert_eq!(spec.task.container.args, ["x"]);
        assert_eq!(spec.task.container.env, start().task.container.env);
    }

    #[test]
    fn service_update_can_add_and_remove_list_items() {
        let spec = edited(
            "--label-rm a --label-add b=2 --env-rm A --env-add B=3 --env-add C=4 --constraint-rm node.role==manager \
             --host-add db:10.0.0.1 --dns-add 8.8.8.8 \
             --constraint-add node.labels.x!=y --placement-pref-add spread=node.labels.z --publish-rm 80 --publish-add 443",
        );
        assert_eq!(spec.labels, [("b".to_owned(), "2".to_owned())].into());
        assert_eq!(spec.task.container.env, ["B=3", "C=4"]);
        assert_eq!(spec.task.placement.constraints, [constraint("node.labels.x!=y").unwrap()]);
        assert_eq!(spec.task.placement.spread, ["node.labels.z"]);
        assert_eq!((&spec.task.container.hosts[0][..], &spec.task.container.dns[0][..]), ("10.0.0.1 db", "8.8.8.8"));
        assert_eq!(spec.ports, ports("443").unwrap());
    }

    #[test]
    fn added_port_replaces_an_entry_with_the_same_published_port() {
        let both = |first: &str, second: &str| [ports(first).unwrap(), ports(second).unwrap()].concat();
        let cases = [
            ("--publish-add 9090:80", both("8080:80", "9090:80")),
            ("--publish-add 80", both("8080:80", "80")),
            ("--publish-add 8080:80/udp", both("8080:80", "8080:80/udp")),
            ("--publish-add 8080:81", ports("8080:81").unwrap()),
            ("--publish-add published=8080,target=80,mode=host", ports("published=8080,target=80,mode=host").unwrap()),
            ("--publish-rm 8080:80 --publish-add 9090:80", ports("9090:80").unwrap()),
        ];
        for (line, wanted) in cases {
            assert_eq!(edited(line).ports, wanted, "{line}");
        }
    }

    #[test]
    fn new_port_does_not_replace_a_port_on_another_address() {
        let update = |line: &str| {
            let words = ["update"].into_iter().chain(line.split_whitespace()).chain(["web"]);
            let mut spec = ServiceSpec { ports: ports("10.0.0.1:8080:80").unwrap(), ..start() };
            TestCommand::try_parse_from(words).unwrap().flags.edit(&mut spec, &|_| None).map(|()| spec.ports)
        };
        for line in ["--publish-add 10.0.0.2:8080:81", "--publish-add 8080:80"] {
            let error = update(line).unwrap_err().to_string();
            assert!(error.contains("on 10.0.0.1") && error.contains("--publish-rm 8080:80/tcp"), "{error}");
        }
        assert_eq!(update("--publish-add [::1]:8080:80").unwrap().len(), 2, "the IP versions differ");
        assert_eq!(update("--publish-add 10.0.0.2:8080:80").unwrap().len(), 2);
        let moved = update("--publish-add 10.0.0.2:8080:80 --publish-rm 8080:80/tcp");
        assert_eq!(moved.unwrap(), ports("10.0.0.2:8080:80").unwrap());
        assert_eq!(update("--publish-add 10.0.0.1:8080:81").unwrap(), ports("10.0.0.1:8080:81").unwrap());
    }

    #[test]
    fn port_can_be_removed_without_affecting_others_with_the_same_target() {
        let mut spec = start();
        spec.ports = ports("8080-8081:80-81").unwrap();
        spec.ports.extend(ports("9090:80").unwrap());
        let left = |line: &str| {
            let (mut spec, words) =
                (spec.clone(), ["update"].into_iter().chain(line.split_whitespace()).chain(["web"]));
            TestCommand::try_parse_from(words).unwrap().flags.edit(&mut spec, &|_| None).unwrap();
            spec.ports.iter().map(|port| port.published).collect::<Vec<_>>()
        };
        assert_eq!(left("--publish-rm 8080:80"), [8081, 9090]);
        assert_eq!(left("--publish-rm 80"), [8081]);
        assert_eq!(left("--publish-rm 80/udp"), [8080, 8081, 9090]);
    }

    #[test]
    fn removing_a_nonexistent_list_item_gives_a_warning() {
        let missing = |line: &str| {
            let words = ["update"].into_iter().chain(line.split_whitespace()).chain(["web"]);
            TestCommand::try_parse_from(words).unwrap().flags.lists.missing(&start()).unwrap()
        };
        let there = "--label-rm a --env-rm A --constraint-rm node.role==manager --publish-rm 80";
        assert_eq!(missing(there), Vec::<String>::new());
        let gone = "--label-rm z --container-label-rm a --env-rm Z --constraint-rm node.role!=manager \
                    --placement-pref-rm spread=node.labels.z --publish-rm 81 --publish-rm 8080";
        let messages = missing(gone);
        let kinds = [
            "label \"z\"",
            "container label \"a\"",
            "variable \"Z\"",
            "constraint",
            "placement preference",
            "published port \"81\"",
        ];
        for (message, kind) in messages.iter().zip(kinds) {
            assert!(message.starts_with(&format!("no {kind}")), "{message}");
        }
        assert!(messages[6].ends_with("so use --publish-rm 8080:80"), "{messages:?}");
        assert_eq!(messages.len(), 7);
    }

    #[test]
    fn host_entries_can_be_removed_by_their_name() {
        let left = |value: &str| {
            let mut spec = edited("--host-add db:10.0.0.1 --host-add db:10.0.0.2 --host-add mq:10.0.0.3");
            let flags = TestCommand::try_parse_from(["update", "--host-rm", value, "web"]).unwrap().flags;
            let warnings = flags.lists.missing(&spec).unwrap().len();
            flags.edit(&mut spec, &|_| None).unwrap();
            (spec.task.container.hosts.join(", "), warnings)
        };
        assert_eq!(host_entries("b", &["::1 a\tb".to_owned()]).unwrap(), ["::1 b"]);
        assert_eq!(left("db"), ("10.0.0.3 mq".to_owned(), 0));
        assert_eq!(left("db:10.0.0.1"), ("10.0.0.2 db, 10.0.0.3 mq".to_owned(), 0));
        assert_eq!(left("d"), ("10.0.0.1 db, 10.0.0.2 db, 10.0.0.3 mq".to_owned(), 1));
    }

    #[test]
    fn dropped_capability_can_be_added_again() {
        let spec = edited("--cap-add chown --cap-drop net_admin --cap-drop kill");
        assert_eq!(spec.task.container.cap_add, Vec::<String>::new());
        assert_eq!(spec.task.container.cap_drop, ["CAP_KILL"]);
    }
}
