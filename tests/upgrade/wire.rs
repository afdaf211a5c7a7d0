//! Checks that the proto files are compatible with those of each release.
//!
//! Calls keep their paths. Fields and enum values keep their numbers and types. A message between
//! nodes may lose a field if its number is reserved, but a message of the users' API may not.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
};

use super::{RELEASES, fixture};

/// The services that programs of users call.
const USER_SERVICES: [&str; 4] = ["Control", "Local", "Authority", "Tunnels"];

/// The definitions of all proto files, by their full names.
#[derive(Clone, Default)]
struct Schema {
    calls: BTreeMap<String, MethodDescriptorProto>,
    messages: BTreeMap<String, DescriptorProto>,
    enums: BTreeMap<String, EnumDescriptorProto>,
}

impl Schema {
    fn decode(descriptors: &[u8]) -> Self {
        let mut schema = Self::default();
        for file in FileDescriptorSet::decode(descriptors).unwrap().file {
            for service in &file.service {
                let path =
                    |call: &MethodDescriptorProto| format!("{}.{}/{}", file.package(), service.name(), call.name());
                schema.calls.extend(service.method.iter().map(|call| (path(call), call.clone())));
            }
            schema.add(&format!(".{}", file.package()), &file.message_type, &file.enum_type);
        }
        schema
    }

    fn add(&mut self, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
        self.enums.extend(enums.iter().map(|values| (format!("{scope}.{}", values.name()), values.clone())));
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type, &message.enum_type);
            self.messages.insert(name, message.clone());
        }
    }

    fn of_release(release: &str) -> Self {
        Self::decode(&fs::read(fixture(release, "descriptors.binpb")).unwrap())
    }
}

struct Comparison<'a> {
    old: &'a Schema,
    new: &'a Schema,
    /// Whether names must stay, too. Generated code and JSON depend on them.
    keeps_names: bool,
    /// Whether the messages that are being compared belong to the users' API.
    is_for_users: bool,
    compared: BTreeSet<(&'a str, &'a str)>,
    problems: Vec<String>,
}

/// Returns the changes from `old` to `new` that break a client, a node or stored data.
fn breaking_changes(old: &Schema, new: &Schema, keeps_names: bool) -> Vec<String> {
    let mut comparison =
        Comparison { old, new, keeps_names, is_for_users: true, compared: BTreeSet::new(), problems: Vec::new() };
    // Each message is compared once, so the stricter rule for the users' API must come first.
    let is_for_users = |path: &str| USER_SERVICES.iter().any(|service| path.contains(&format!(".{service}/")));
    old.calls.keys().filter(|path| is_for_users(path)).for_each(|path| comparison.call(path));
    comparison.is_for_users = false;
    old.calls.keys().filter(|path| !is_for_users(path)).for_each(|path| comparison.call(path));
    for name in old.messages.keys() {
        if new.messages.contains_key(name) {
            comparison.message(name, name);
        } else if keeps_names {
            comparison.problems.push(format!("{name} is gone"));
        }
    }
    comparison.problems
}

impl<'a> Comparison<'a> {
    fn call(&mut self, path: &str) {
        let old = &self.old.calls[path];
        let Some(new) = self.new.calls.get(path) else { return self.problems.push(format!("{path} is gone")) };
        if (old.client_streaming(), old.server_streaming()) != (new.client_streaming(), new.server_streaming()) {
            self.problems.push(format!("{path} has other streams"));
        }
        self.message(old.input_type(), new.input_type());
        self.message(old.output_type(), new.output_type());
    }

    fn message(&mut self, name: &'a str, new_name: &'a str) {
        if !self.compared.insert((name, new_name)) {
            return;
        }
        let (old, new) = (&self.old.messages[name], &self.new.messages[new_name]);
        for field in &old.field {
            let (place, number) = (format!("{name}.{}", field.name()), field.number());
            let is_reserved = new.reserved_range.iter().any(|range| (range.start()..range.end()).contains(&number));
            match new.field.iter().find(|other| other.number() == number) {
                Some(other) if shape(old, field) != shape(new, other) => {
                    self.problems.push(format!("{place} has another type"));
                }
                Some(other) => self.field(&place, field, other),
                None if is_reserved && !self.is_for_users => {}
                None => self.problems.push(format!("{place} is gone")),
            }
        }
    }

    fn field(&mut self, place: &str, old: &'a FieldDescriptorProto, new: &'a FieldDescriptorProto) {
        if self.keeps_names && (old.name(), old.type_name()) != (new.name(), new.type_name()) {
            self.problems.push(format!("{place} has another name"));
        }
        match old.r#type() {
            Type::Message => self.message(old.type_name(), new.type_name()),
            Type::Enum => self.values(old.type_name(), new.type_name()),
            _ => {}
        }
    }

    fn values(&mut self, name: &'a str, new_name: &'a str) {
        if !self.compared.insert((name, new_name)) {
            return;
        }
        for value in &self.old.enums[name].value {
            let mut others = self.new.enums[new_name].value.iter();
            if !others.any(|other| (other.number(), other.name()) == (value.number(), value.name())) {
                self.problems.push(format!("{name}.{} is gone", value.name()));
            }
        }
    }
}

/// Returns the type of a field, whether it is repeated, and the lowest number in its `oneof`.
fn shape(message: &DescriptorProto, field: &FieldDescriptorProto) -> (Type, Label, Option<i32>) {
    let group =
        message.field.iter().filter(|other| other.oneof_index.is_some() && other.oneof_index == field.oneof_index);
    (field.r#type(), field.label(), group.map(FieldDescriptorProto::number).min())
}

#[test]
fn proto_files_are_compatible_with_all_releases() {
    let current = Schema::decode(skep_proto::pb::DESCRIPTORS);
    for release in RELEASES {
        // The second release has renamed messages and fields of the first one.
        let problems = breaking_changes(&Schema::of_release(release), &current, release != RELEASES[0]);
        assert!(problems.is_empty(), "these changes break {release}: {problems:#?}");
    }
}

#[test]
fn comparison_finds_each_kind_of_breaking_change() {
    let [first, second, ..] = RELEASES.map(Schema::of_release);
    let lost = breaking_changes(&first, &second, false);
    for name in ["Local/ListContainers", "Raft/Converse", "ClusterReply.nodes", "SwarmState.SWARM_STATE_PENDING"] {
        assert!(lost.iter().any(|problem| problem.ends_with(&format!("{name} is gone"))), "{name}: {lost:#?}");
    }
    let changed = |message: &str, edit: fn(&mut FieldDescriptorProto)| {
        let mut new = second.clone();
        edit(&mut new.messages.get_mut(message).unwrap().field[0]);
        breaking_changes(&second, &new, true)
    };
    let (request, stored) = (".skep.v1.RefRequest", ".skep.v1.Entry");
    assert_eq!(changed(request, |field| field.set_type(Type::Uint64)), [format!("{request}.ref has another type")]);
    assert_eq!(changed(request, |field| field.set_label(Label::Repeated)), [format!("{request}.ref has another type")]);
    assert_eq!(changed(request, |field| field.name = Some("id".into())), [format!("{request}.ref has another name")]);
    assert_eq!(changed(stored, |field| field.number = Some(99)), [format!("{stored}.transactions is gone")]);
}
