//! The `config ls` and `secret ls` commands.

use serde_json::json;
use skep_proto::model::{Moment, ObjectKind};
use skep_proto::pb;

use super::command::get_all;
use crate::connect::Daemon;
use crate::format::filter::ListFilters;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::{ago, natural_cmp};
use crate::format::words::labels;
use crate::json::meta_id;
use crate::list::ListFlags;
use crate::output::now;

const FILTERS: [&str; 3] = ["id", "label", "name"];

const CONFIG_COLUMNS: [Column; 4] = [
    Column { header: "ID", field: "ID" },
    Column { header: "NAME", field: "Name" },
    Column { header: "CREATED", field: "CreatedAt" },
    Column { header: "UPDATED", field: "UpdatedAt" },
];

const SECRET_COLUMNS: [Column; 5] = [
    Column { header: "ID", field: "ID" },
    Column { header: "NAME", field: "Name" },
    Column { header: "DRIVER", field: "Driver" },
    Column { header: "CREATED", field: "CreatedAt" },
    Column { header: "UPDATED", field: "UpdatedAt" },
];

/// Lists the objects of a kind.
///
/// # Errors
/// If a flag is invalid or the daemon returns an error.
pub(super) async fn run(daemon: &Daemon, kind: ObjectKind, flags: &ListFlags) -> anyhow::Result<()> {
    let filters = flags.filters(&FILTERS)?;
    flags.show(&listing(kind, get_all(daemon, kind).await?, &filters, now()))
}

/// Returns the matching objects, sorted by name.
fn listing(kind: ObjectKind, objects: Vec<pb::Object>, filters: &ListFilters, now: Moment) -> Listing {
    let mut shown: Vec<(pb::Meta, pb::ObjectSpec)> =
        objects.into_iter().map(|object| (object.meta.unwrap_or_default(), object.spec.unwrap_or_default())).collect();
    shown.retain(|(meta, spec)| filters.fits(&meta_id(Some(meta)), &spec.name, &spec.labels));
    shown.sort_by(|(_, a), (_, b)| natural_cmp(&a.name, &b.name));
    let columns = if kind == ObjectKind::Secret { &SECRET_COLUMNS[..] } else { &CONFIG_COLUMNS };
    let rows = shown.iter().map(|(meta, spec)| row(kind, meta, spec, now)).collect();
    Listing { columns, rows, id_field: "ID" }
}

fn row(kind: ObjectKind, meta: &pb::Meta, spec: &pb::ObjectSpec, now: Moment) -> Row {
    let mut fields = json!({
        "ID": meta_id(Some(meta)),
        "Name": spec.name,
        "CreatedAt": ago(now.since(Moment(meta.created_at))),
        "UpdatedAt": ago(now.since(Moment(meta.updated_at))),
        "Labels": labels(&spec.labels),
    });
    if kind == ObjectKind::Secret {
        // In Docker, `Driver` is the plugin that provides the secret. Skep has no such plugins, so
        // the field is empty.
        fields["Driver"] = "".into();
    }
    Row::new(fields).with_lookup("Label", json!(spec.labels))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::table::Format;

    const NOW: Moment = Moment(1_000_000);

    fn object(number: u128, name: &str, updated_at: u64) -> pb::Object {
        let labels = [("app".to_owned(), "web".to_owned()), ("env".to_owned(), String::new())].into();
        pb::Object {
            content_updates: 0,
            meta: Some(pb::Meta { id: number.to_be_bytes().to_vec(), version: 7, created_at: 700_000, updated_at }),
            spec: Some(pb::ObjectSpec { name: name.into(), labels, content: None }),
        }
    }

    fn shown(kind: ObjectKind, filters: &[&str], format: Option<&str>) -> String {
        let objects = vec![object(2, "site-10.conf", 998_000), object(1, "site-2.conf", 700_000)];
        let filters = ListFilters::parse(filters, &FILTERS).unwrap();
        listing(kind, objects, &filters, NOW).render(&Format::parse(format).unwrap(), false).unwrap()
    }

    #[test]
    fn config_and_secret_tables_look_the_same_as_in_docker() {
        let wanted = "ID                          NAME           CREATED         UPDATED\n\
                      0000000000000000000000001   site-2.conf    5 minutes ago   5 minutes ago\n\
                      0000000000000000000000002   site-10.conf   5 minutes ago   2 seconds ago\n";
        assert_eq!(shown(ObjectKind::Config, &[], None), wanted);
        let wanted = "ID                          NAME           DRIVER    CREATED         UPDATED\n\
                      0000000000000000000000001   site-2.conf              5 minutes ago   5 minutes ago\n\
                      0000000000000000000000002   site-10.conf             5 minutes ago   2 seconds ago\n";
        assert_eq!(shown(ObjectKind::Secret, &[], None), wanted);
    }

    #[test]
    fn format_template_can_use_the_labels_of_a_config() {
        let format = r#"{{.Name}} {{.Labels}} {{.Label "app"}}"#;
        let wanted = "site-2.conf app=web,env= web\nsite-10.conf app=web,env= web\n";
        assert_eq!(shown(ObjectKind::Config, &[], Some(format)), wanted);
        assert_eq!(shown(ObjectKind::Secret, &["id=0000000000000000000000001"], Some("[{{.Driver}}]")), "[]\n");
    }

    #[test]
    fn lists_of_configs_and_secrets_can_be_filtered() {
        let names = |filters: &[&str]| shown(ObjectKind::Config, filters, Some("{{.Name}}"));
        assert_eq!(names(&["name=site-1"]), "site-10.conf\n");
        assert_eq!(names(&["name=10"]), "", "the beginning of the name must match");
        assert_eq!(names(&["label=app=web", "id=0000000000000000000000001"]), "site-2.conf\n");
        assert_eq!(names(&["label=app=db"]), "");
    }
}
