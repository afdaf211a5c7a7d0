//! Decides whether a task may start on the data that this node has. The managers make the same
//! decision, but from a report that can be some seconds old.

use skep_engine::volume::{BoundCopy, DataBindings};
use skep_proto::model::data::source_text;
use skep_proto::model::data_mark::{DataContent, DataId, DataMark};

use crate::order::DATA_MISSING;

/// Returns the entries of which a task's source must satisfy one. The entries of its own service
/// come before those of other services.
#[must_use]
pub fn required<'a>(bindings: &'a DataBindings, service: &str, source: &str) -> Vec<&'a BoundCopy> {
    let is_deleted = |copy: &BoundCopy| copy.id.is_some_and(|id| bindings.deleted.contains(&id));
    let all = bindings.copies.iter().filter(|copy| copy.source == source && !is_deleted(copy));
    let (own, others): (Vec<_>, Vec<_>) = all.partition(|copy| copy.service.eq_ignore_ascii_case(service));
    if own.is_empty() { others } else { own }
}

/// Returns why a task of `service` must not start, or `None` if it may. `seen` is `None` if the mark
/// of the source is unknown. `stale` comes from the bindings.
#[must_use]
pub fn refusal(required: &[&BoundCopy], stale: &[DataId], service: &str, seen: Option<DataMark>) -> Option<String> {
    let used = |copy: &BoundCopy| {
        let content = if copy.is_filled { DataContent::Filled } else { DataContent::Empty };
        DataMark { id: copy.id, generation: 0, content }
    };
    let is_stale =
        |copy: &BoundCopy| copy.service.eq_ignore_ascii_case(service) && copy.id.is_some_and(|id| stale.contains(&id));
    if required.iter().any(|copy| !is_stale(copy) && seen.unwrap_or_default().satisfies(used(copy))) {
        return None;
    }
    let copy = required.iter().max_by_key(|copy| (seen.is_some_and(|seen| seen.id == copy.id), copy.is_in_use))?;
    let (source, owner) = (source_text(&copy.source), &copy.service);
    let problem = match seen {
        _ if is_stale(copy) => "was given up later",
        None => "cannot be identified",
        Some(seen) if seen.id.is_none() => "is missing",
        Some(seen) if seen.id == copy.id => "is empty again",
        Some(_) => "only has the same name",
    };
    let waiting = if copy.is_in_use { owner } else { service };
    Some(format!(
        "{DATA_MISSING} {owner} had its data in {source}, which {problem} on this node; mount its disk \
         or restore its files, or run `skep service use-copy {waiting}` or `skep service start-empty {waiting}`"
    ))
}

#[cfg(test)]
mod tests {
    use skep_proto::model::data_mark::DataContent::{Empty, Filled, Scratch};

    use super::*;

    #[test]
    fn task_starts_only_on_the_bound_data() {
        // The entries are pairs of a service and an id. The task belongs to `DB`. Id 8 is stale, and 9 was deleted.
        let table: [(&[(&str, u64)], _, _); 14] = [
            (&[("db", 8)], Some((8, Filled)), Some("was given up")),
            (&[], Some((0, Empty)), None),
            (&[("db", 1)], Some((1, Filled)), None),
            (&[("db", 1)], Some((1, Scratch)), None),
            (&[("db", 1)], Some((1, Empty)), Some("is empty again")),
            (&[("db", 1)], Some((0, Empty)), Some("is missing")),
            (&[("db", 1)], Some((2, Filled)), Some("only has the same name")),
            (&[("db", 1)], None, Some("cannot be identified")),
            (&[("db", 0)], None, None),
            (&[("db", 9)], Some((0, Empty)), None),
            (&[("db", 1), ("db", 2)], Some((2, Filled)), None),
            (&[("db", 0), ("other", 1)], Some((0, Empty)), None),
            (&[("db", 1), ("other", 2)], Some((2, Filled)), Some("start-empty db`")),
            (&[("other", 1)], Some((0, Empty)), Some("start-empty other`")),
        ];
        for (entries, seen, expected) in table {
            let copies = entries.iter().map(|(service, id)| BoundCopy {
                source: "data".into(),
                service: (*service).into(),
                id: DataId::new(*id),
                is_filled: true,
                is_in_use: true,
            });
            let bindings = DataBindings {
                copies: copies.collect(),
                deleted: DataId::new(9).into_iter().collect(),
                stale: DataId::new(8).into_iter().collect(),
                ..DataBindings::default()
            };
            let mark = seen.map(|(id, content)| DataMark { id: DataId::new(id), generation: 0, content });
            let found = refusal(&required(&bindings, "DB", "data"), &bindings.stale, "DB", mark);
            let fits = found.as_ref().map(|text| expected.is_some_and(|part| text.contains(part)));
            assert_eq!(fits, expected.map(|_| true), "{entries:?} {seen:?}: {found:?}");
        }
    }
}
