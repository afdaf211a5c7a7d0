//! Checks that the proto files are compatible with those of the last release.
//!
//! The public calls and their messages keep their names, numbers and types. Stored messages keep
//! their numbers and types, and may lose a field if its number is reserved. All other messages are
//! only sent between nodes, and are not compared.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use prost::Message;
use prost_types::descriptor_proto::ReservedRange;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
};
use skep_proto::pb;

use super::{LAST_RELEASE, REMOVED, fixture};

/// The messages that nodes write to their disks or to backups. They stand for all that they contain.
const STORED: [&str; 14] = [
    ".skep.v1.Assignment",
    ".skep.v1.AuditRecord",
    ".skep.v1.BackupPart",
    ".skep.v1.Entry",
    ".skep.v1.FollowedLog",
    ".skep.v1.FrameHeader",
    ".skep.v1.HistoryAnswer",
    ".skep.v1.NetworkUpdate",
    ".skep.v1.RequestRecords",
    ".skep.v1.SecretPermit",
    ".skep.v1.SnapshotChunk",
    ".skep.v1.StackSnapshot",
    ".skep.v1.TaskStatus",
    ".skep.v1.TaskTemplate",
];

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

    fn of_last_release() -> Self {
        Self::decode(&fs::read(fixture(LAST_RELEASE, "descriptors.binpb")).unwrap())
    }
}

struct Comparison<'a> {
    old: &'a Schema,
    new: &'a Schema,
    /// Whether the messages that are being compared belong to the users' API. Their names must stay,
    /// because generated code and JSON depend on them.
    is_public: bool,
    removed: &'a [&'a str],
    compared: BTreeSet<(&'a str, &'a str)>,
    problems: Vec<String>,
}

/// Returns the changes from `old` to `new` that break a client or stored data.
fn breaking_changes(old: &Schema, new: &Schema, removed: &[&str]) -> Vec<String> {
    let mut comparison =
        Comparison { old, new, is_public: true, removed, compared: BTreeSet::new(), problems: Vec::new() };
    // Each message is compared once, so the stricter rule for the users' API must come first.
    for path in old.calls.keys() {
        if path.split_once('/').is_some_and(|(service, _)| pb::PUBLIC_SERVICES.contains(&service)) {
            comparison.call(path);
        }
    }
    comparison.is_public = false;
    for name in STORED {
        comparison.message(name, name);
    }
    comparison.problems
}

/// Returns a name without its package.
fn short(name: &str) -> &str {
    name.trim_start_matches('.').trim_start_matches("skep.v1.")
}

impl<'a> Comparison<'a> {
    fn call(&mut self, path: &str) {
        let (old, new) = (&self.old.calls[path], self.new.calls.get(path));
        let path = short(path);
        let Some(new) = new else {
            if !self.removed.contains(&path) {
                self.problems.push(format!("{path} is gone"));
            }
            return;
        };
        if (old.input_type(), old.output_type()) != (new.input_type(), new.output_type()) {
            self.problems.push(format!("{path} has other messages"));
        }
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
            let (place, number) = (format!("{}.{}", short(name), field.name()), field.number());
            let is_reserved = new.reserved_range.iter().any(|range| (range.start()..range.end()).contains(&number));
            match new.field.iter().find(|other| other.number() == number) {
                Some(other) if shape(old, field) != shape(new, other) => {
                    self.problems.push(format!("{place} has another type"));
                }
                Some(other) => self.field(&place, field, other),
                None if is_reserved && (!self.is_public || self.removed.contains(&place.as_str())) => {}
                None => self.problems.push(format!("{place} is gone")),
            }
        }
    }

    fn field(&mut self, place: &str, old: &'a FieldDescriptorProto, new: &'a FieldDescriptorProto) {
        if self.is_public && (old.name(), old.type_name()) != (new.name(), new.type_name()) {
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
            let place = format!("{}.{}", short(name), value.name());
            let is_kept = self.new.enums[new_name]
                .value
                .iter()
                .any(|other| other.number() == value.number() && (!self.is_public || other.name() == value.name()));
            if !is_kept && !self.removed.contains(&place.as_str()) {
                self.problems.push(format!("{place} is gone"));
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
fn proto_files_are_compatible_with_the_last_release() {
    let problems = breaking_changes(&Schema::of_last_release(), &Schema::decode(pb::DESCRIPTORS), REMOVED);
    assert!(problems.is_empty(), "these changes break {LAST_RELEASE}: {problems:#?}");
}

/// A swarm would refuse such a field during an upgrade, although all its nodes know it.
#[test]
fn last_release_has_no_field_with_the_number_of_a_new_one() {
    let messages = Schema::of_last_release().messages;
    let fields = messages.values().flat_map(|message| &message.field);
    let taken: Vec<_> = fields.filter(|it| (300..350).contains(&it.number())).map(|it| it.name()).collect();
    assert!(taken.is_empty(), "{taken:?}");
}

#[test]
fn comparison_finds_each_kind_of_breaking_change() {
    type Edit = fn(&mut DescriptorProto);
    let old = Schema::of_last_release();
    let renumber: Edit = |it| it.field[0].number = Some(99);
    let rename: Edit = |it| it.field[0].name = Some("other".into());
    let reserve: Edit = |it| {
        let number = it.field.remove(0).number();
        it.reserved_range.push(ReservedRange { start: Some(number), end: Some(number + 1) });
    };
    let cases: [(&str, Edit, &[&str], &[&str]); 10] = [
        ("RefRequest", |it| it.field[0].set_type(Type::Uint64), &[], &["RefRequest.ref has another type"]),
        ("RefRequest", |it| it.field[0].set_label(Label::Repeated), &[], &["RefRequest.ref has another type"]),
        ("RefRequest", rename, &[], &["RefRequest.ref has another name"]),
        ("RefRequest", reserve, &[], &["RefRequest.ref is gone"]),
        ("RefRequest", reserve, &["RefRequest.ref"], &[]),
        ("RefRequest", renumber, &["RefRequest.ref"], &["RefRequest.ref is gone"]),
        ("Ref", renumber, &[], &["Ref.id is gone"]),
        ("Ref", rename, &[], &[]),
        ("Ref", reserve, &[], &[]),
        ("LoadReport", renumber, &[], &[]),
    ];
    for (message, edit, removed, expected) in cases {
        let mut new = old.clone();
        edit(new.messages.get_mut(&format!(".skep.v1.{message}")).unwrap());
        assert_eq!(breaking_changes(&old, &new, removed), expected, "{message}");
    }

    let mut new = old.clone();
    new.calls.retain(|path, _| !path.ends_with("/GetCluster") && !path.contains(".Dispatcher/"));
    new.enums.get_mut(".skep.v1.TimelineKind").unwrap().value.remove(1);
    let gone = ["Control/GetCluster", "TimelineKind.TIMELINE_KIND_RELEASE"];
    assert_eq!(breaking_changes(&old, &new, &[]), gone.map(|name| format!("{name} is gone")));
    assert_eq!(breaking_changes(&old, &new, &gone), [""; 0]);
}
