//! The `config inspect` and `secret inspect` commands.

use std::collections::BTreeMap;

use clap::Args;
use skep_common::terminal::escape_line;
use skep_proto::model::ObjectKind;
use skep_proto::pb;
use skep_proto::pb::object_spec::Content;

use super::command::get;
use crate::connect::Daemon;
use crate::json;
use crate::json::{meta_id, time};
use crate::list::PrettyFlags;
use crate::output::print_exact;

/// Flags of `config inspect` and `secret inspect`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ObjectInspectFlags {
    #[command(flatten)]
    inspect: PrettyFlags,
    /// Names or ids of objects
    #[arg(required = true, value_name = "OBJECT")]
    objects: Vec<String>,
}

/// Prints details of objects.
///
/// # Errors
/// If an object does not exist. The errors of all objects are joined.
pub(super) async fn run(daemon: &Daemon, kind: ObjectKind, flags: &ObjectInspectFlags) -> anyhow::Result<()> {
    flags.inspect.check()?;
    let mut found = Vec::new();
    for word in &flags.objects {
        found.push(get(daemon, kind, word).await.map_err(Into::into));
    }
    // Scripts take the data of a config from its page.
    flags.inspect.show_with(found, json::object::object, pretty, print_exact)
}

/// Returns the output for `--pretty`, with the same spacing as in Docker. The output includes the
/// data of a config, but not the data of a secret.
fn pretty(object: &pb::Object) -> String {
    let (id, meta) = (meta_id(object.meta.as_ref()), object.meta.clone().unwrap_or_default());
    let spec = object.spec.clone().unwrap_or_default();
    let (name, mut labels) = (&spec.name, labels(&spec.labels));
    if object.content_updates > 0 {
        labels += &format!("Version:           {}\n", object.content_updates.saturating_add(1));
    }
    let [created, updated] = [meta.created_at, meta.updated_at].map(utc_time);
    match &spec.content {
        Some(Content::Config(file)) => format!(
            "ID:\t\t\t{id}\nName:\t\t\t{name}\n{labels}Created at:            \t{created}\nUpdated at:            \t{updated}\n\
             Data:\n{}\n",
            String::from_utf8_lossy(&file.data)
        ),
        Some(Content::Secret(_) | Content::Network(_) | Content::Stack(_) | Content::Image(_)) | None => format!(
            "ID:              {id}\nName:              {name}\n{labels}Driver:            \nCreated at:        {created}\n\
             Updated at:        {updated}\n"
        ),
    }
}

/// Returns a heading and one line for each label, or an empty text if there are no labels.
fn labels(labels: &BTreeMap<String, String>) -> String {
    if labels.is_empty() {
        return String::new();
    }
    let line = |(key, value): (&String, &String)| match value.as_str() {
        "" => format!(" - {}\n", escape_line(key)),
        _ => format!(" - {}={}\n", escape_line(key), escape_line(value)),
    };
    format!("Labels:\n{}", labels.iter().map(line).collect::<String>())
}

/// Formats a time like Docker's `--pretty` output: `2026-01-02 13:23:37.5 +0000 utc`.
fn utc_time(ms: u64) -> String {
    time(ms).replace('T', " ").replace('Z', " +0000 utc")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(content: Content, labels: &[(&str, &str)]) -> pb::Object {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        pb::Object {
            content_updates: 0,
            meta: Some(pb::Meta {
                id: vec![0; 16],
                version: 7,
                created_at: 1_795_455_292_991,
                updated_at: 1_795_455_293_000,
            }),
            spec: Some(pb::ObjectSpec { name: "site.conf".into(), labels, content: Some(content) }),
        }
    }

    #[test]
    fn pretty_output_of_a_config_ends_with_its_data() {
        let file = pb::FileContent { data: b"listen 80;".to_vec(), ..Default::default() };
        let wanted = "ID:\t\t\t0000000000000000000000000\nName:\t\t\tsite.conf\nLabels:\n - a=1\n - b\n\
                      Created at:            \t2026-11-23 17:34:52.991 +0000 utc\n\
                      Updated at:            \t2026-11-23 17:34:53 +0000 utc\nData:\nlisten 80;\n";
        assert_eq!(pretty(&object(Content::Config(file), &[("a", "1"), ("b", "")])), wanted);
    }

    #[test]
    fn pretty_output_omits_secret_data() {
        let wanted = "ID:              0000000000000000000000000\nName:              site.conf\nDriver:            \n\
                      Created at:        2026-11-23 17:34:52.991 +0000 utc\n\
                      Updated at:        2026-11-23 17:34:53 +0000 utc\n";
        assert_eq!(pretty(&object(Content::Secret(pb::FileContent::default()), &[])), wanted);
    }
}
