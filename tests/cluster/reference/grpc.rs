//! Writes the reference of the public gRPC services, and of the types that their calls use.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use prost_types::field_descriptor_proto::Label;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet,
    ServiceDescriptorProto,
};
use skep_proto::pb;

use super::{prose, table};

const HEAD: &str = "# gRPC calls and messages\n\nAll names are in the package `skep.v1`. [The gRPC API](../api.md) shows how \
                    to connect, and has examples.\n";

/// The place of a definition: the numbers of the fields in `descriptor.proto`, each with an index.
struct DefinitionPath<'a>(&'a FileDescriptorProto, Vec<i32>);

impl DefinitionPath<'_> {
    fn each<'t, T>(&self, field: i32, items: &'t [T]) -> Vec<(Self, &'t T)> {
        let below = |index: i32| Self(self.0, [self.1.clone(), vec![field, index]].concat());
        (0..).map(below).zip(items).collect()
    }

    fn comment(&self) -> String {
        let mut all = self.0.source_code_info.iter().flat_map(|info| &info.location);
        all.find(|it| it.path == self.1).map(|it| prose(it.leading_comments())).unwrap_or_default()
    }

    fn section(&self, name: &str, table: &str) -> String {
        let head = format!("\n### {name}\n\n{}", self.comment());
        format!("{}\n{table}", head.trim_end())
    }
}

pub(super) fn page() -> String {
    let mut services = BTreeMap::<String, String>::new();
    let mut types = BTreeMap::<String, String>::new();
    for file in &FileDescriptorSet::decode(pb::DESCRIPTORS).unwrap().file {
        let root = DefinitionPath(file, Vec::new());
        for (path, it) in root.each(6, &file.service) {
            if pb::PUBLIC_SERVICES.iter().any(|name| name.strip_prefix("skep.v1.") == Some(it.name())) {
                services.insert(it.name().to_owned(), service(&path, it));
            }
        }
        types.extend(root.each(4, &file.message_type).iter().flat_map(|(path, it)| message(path, "", it)));
        types.extend(root.each(5, &file.enum_type).iter().map(|(path, it)| enumeration(path, "", it)));
    }
    let index: Vec<String> = services.keys().map(|name| link(name)).collect();
    let calls: String = services.into_values().collect();
    let mut used = BTreeSet::<&str>::new();
    let mut open = vec![&calls];
    while let Some(text) = open.pop() {
        let linked = text.split("[`").skip(1).filter_map(|rest| rest.split('`').next());
        open.extend(linked.filter(|name| used.insert(*name)).filter_map(|name| types.get(name)));
    }
    let messages: String = used.iter().filter_map(|name| types.get(*name)).cloned().collect();
    format!("{HEAD}\n## Services\n\n{}\n{calls}\n## Messages and enums\n{messages}", index.join(", "))
}

fn link(name: &str) -> String {
    let name = name.trim_start_matches(".skep.v1.");
    format!("[`{name}`](#{})", name.to_lowercase().replace('.', ""))
}

fn service(path: &DefinitionPath<'_>, service: &ServiceDescriptorProto) -> String {
    let side = |is_stream: bool, name: &str| format!("{}{}", if is_stream { "stream " } else { "" }, link(name));
    let rows = path.each(2, &service.method).into_iter().map(|(path, call)| {
        let request = side(call.client_streaming(), call.input_type());
        [format!("`{}`", call.name()), request, side(call.server_streaming(), call.output_type()), path.comment()]
    });
    path.section(service.name(), &table(["call", "request", "reply", "meaning"], rows))
}

/// Returns the names and the sections of a message and of its nested types.
fn message(path: &DefinitionPath<'_>, scope: &str, own: &DescriptorProto) -> Vec<(String, String)> {
    let name = format!("{scope}{}", own.name());
    let scope = format!("{name}.");
    let rows = path.each(2, &own.field).into_iter().map(|(path, field)| {
        [format!("`{}`", field.name()), field.number().to_string(), field_type(own, field), path.comment()]
    });
    let section = path.section(&name, &table(["field", "number", "type", "meaning"], rows));
    let mut all = vec![(name, section)];
    all.extend(path.each(3, &own.nested_type).iter().flat_map(|(path, it)| message(path, &scope, it)));
    all.extend(path.each(4, &own.enum_type).iter().map(|(path, it)| enumeration(path, &scope, it)));
    all
}

fn enumeration(path: &DefinitionPath<'_>, scope: &str, own: &EnumDescriptorProto) -> (String, String) {
    let name = format!("{scope}{}", own.name());
    let values = path.each(2, &own.value).into_iter();
    let rows = values.map(|(path, value)| [format!("`{}`", value.name()), value.number().to_string(), path.comment()]);
    let section = path.section(&name, &table(["value", "number", "meaning"], rows));
    (name, section)
}

fn field_type(owner: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let mut maps = owner.nested_type.iter().filter(|it| it.options.as_ref().is_some_and(|options| options.map_entry()));
    if let Some(map) = maps.find(|it| field.type_name().ends_with(&format!(".{}.{}", owner.name(), it.name()))) {
        return format!("map from {} to {}", field_type(map, &map.field[0]), field_type(map, &map.field[1]));
    }
    let plain = match field.type_name() {
        "" => field.r#type().as_str_name().trim_start_matches("TYPE_").to_lowercase(),
        name => link(name),
    };
    match field.oneof_index.and_then(|index| usize::try_from(index).ok()) {
        _ if field.label() == Label::Repeated => format!("repeated {plain}"),
        _ if field.proto3_optional() => format!("optional {plain}"),
        Some(index) => format!("{plain}, one of `{}`", owner.oneof_decl[index].name()),
        None => plain,
    }
}
