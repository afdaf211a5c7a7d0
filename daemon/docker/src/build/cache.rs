//! Lists and prunes the build cache, for the HTTP API and for BuildKit's protocol.

use bollard_buildkit_proto::moby::buildkit::v1::{DiskUsageRequest, PruneRequest, UsageRecord};
use regex::Regex;
use skep_builder::{CacheKind, CacheRecord};

use super::progress::timestamp;
use crate::call::{ApiState, Call, Reply, now_ns};
use crate::endpoint::{Answer, blocking};
use crate::error::HttpError;
use crate::model::{BuildCacheItem, CachesPruned};
use crate::request::{parse_moment, rfc3339_s};

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// The fields of a record that filters can name.
const FIELDS: [&str; 6] = ["id", "type", "description", "inuse", "shared", "private"];

fn type_name(record: &CacheRecord) -> &'static str {
    match record.kind {
        CacheKind::Step => "regular",
        CacheKind::Context => "source.local",
        CacheKind::Mount => "exec.cachemount",
    }
}

/// One of BuildKit's conditions: `FIELD==TEXT`, `FIELD!=TEXT`, `FIELD~=PATTERN`, or only a flag.
struct CacheCondition {
    field: String,
    pattern: Regex,
    is_negated: bool,
}

impl CacheCondition {
    fn parse(text: &str) -> Result<Self, HttpError> {
        let invalid = || HttpError::invalid(format!("invalid filter {text:?}; use until, {}", FIELDS.join(", ")));
        let (field, rest) = text.split_at(text.find(['=', '!', '~']).unwrap_or(text.len()));
        let (operator, value) = rest.split_at_checked(2).unwrap_or(("==", ""));
        let pattern = match (operator, value.trim_matches('"')) {
            (_, "") => "^true$".to_owned(),
            ("~=", pattern) => pattern.to_owned(),
            (_, value) => format!("^{}$", regex::escape(value)),
        };
        let pattern = Regex::new(&pattern).ok().filter(|_| FIELDS.contains(&field)).ok_or_else(invalid)?;
        Ok(Self { field: field.to_owned(), pattern, is_negated: operator == "!=" })
    }

    fn matches(&self, record: &CacheRecord) -> bool {
        let value = match self.field.as_str() {
            "id" => record.id.clone(),
            "type" => type_name(record).to_owned(),
            "description" => record.description.clone(),
            "inuse" => record.is_in_use.to_string(),
            "shared" => record.is_shared.to_string(),
            _ => (!record.is_shared).to_string(),
        };
        self.pattern.is_match(&value) != self.is_negated
    }
}

/// Returns a test for the records that meet all conditions, and were not used for `unused_ns`.
fn selection(filters: &[String], unused_ns: i64) -> Result<impl Fn(&CacheRecord) -> bool + use<>, HttpError> {
    let conditions = filters.iter().flat_map(|filter| filter.split(',')).filter(|text| !text.is_empty());
    let conditions = conditions.map(CacheCondition::parse).collect::<Result<Vec<_>, _>>()?;
    let until_s = now_ns().saturating_sub(unsigned(unused_ns)) / NANOS_PER_SECOND;
    Ok(move |record: &CacheRecord| {
        (unused_ns <= 0 || record.last_used_s < until_s) && conditions.iter().all(|it| it.matches(record))
    })
}

fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or_default()
}

async fn records(api: &ApiState) -> Vec<CacheRecord> {
    let Some(builder) = api.builder.get().cloned() else { return Vec::new() };
    blocking(move || builder.disk_usage()).await
}

/// Removes records. Without `all`, the steps that are part of an image stay.
async fn remove(api: &ApiState, request: PruneRequest) -> Result<Vec<CacheRecord>, HttpError> {
    let is_selected = selection(&request.filter, request.keep_duration)?;
    let Some(builder) = api.builder.get().cloned() else { return Ok(Vec::new()) };
    let mut limits = Vec::from_iter(Some(unsigned(request.max_used_space)).filter(|bytes| *bytes > 0));
    if request.min_free_space > 0 {
        let disk = rustix::fs::statvfs(&api.config.settings.data_dir);
        let disk = disk.map_err(|error| HttpError::internal(format!("failed to read the free disk space: {error}")))?;
        let missing = unsigned(request.min_free_space).saturating_sub(disk.f_bavail * disk.f_frsize);
        limits.push(records(api).await.iter().map(|record| record.size_bytes).sum::<u64>().saturating_sub(missing));
    }
    let keep_bytes = limits.into_iter().min().unwrap_or_default().max(unsigned(request.reserved_space));
    let select = move |record: &CacheRecord| (request.all || !record.is_shared) && is_selected(record);
    blocking(move || builder.prune(keep_bytes, &select)).await.map_err(|error| HttpError::internal(error.to_string()))
}

/// Returns the list of `GET /system/df`.
pub(crate) async fn disk_usage(call: &Call) -> Vec<BuildCacheItem> {
    let item = |record: CacheRecord| BuildCacheItem {
        r#type: type_name(&record).to_owned(),
        id: record.id,
        description: record.description,
        in_use: record.is_in_use,
        shared: record.is_shared,
        size: record.size_bytes,
        created_at: rfc3339_s(record.created_s),
        last_used_at: rfc3339_s(record.last_used_s),
        usage_count: record.usage_count,
    };
    records(&call.api).await.into_iter().map(item).collect()
}

/// Answers `POST /build/prune`.
pub(crate) async fn prune(call: Call) -> Answer {
    let query = &call.query;
    let filters = query.filters(&[&FIELDS[..], &["until", "unused-for", "label", "label!"]].concat())?;
    // `system prune` passes its filters on, and no record has a label.
    if filters.has("label") {
        return Ok(Reply::json(&CachesPruned::default()));
    }
    let mut request = PruneRequest {
        all: query.flag("all"),
        reserved_space: query.number("reserved-space")?.max(query.number("keep-storage")?).unwrap_or_default(),
        max_used_space: query.number("max-used-space")?.unwrap_or_default(),
        min_free_space: query.number("min-free-space")?.unwrap_or_default(),
        ..PruneRequest::default()
    };
    for field in FIELDS {
        let operator = if field == "id" { "~=" } else { "==" };
        request.filter.extend(filters.values(field).map(|value| format!("{field}{operator}{value}")));
    }
    for until in filters.values("until").chain(filters.values("unused-for")) {
        let now = now_ns();
        request.keep_duration = request.keep_duration.max(now.saturating_sub(parse_moment(until, now)?).cast_signed());
    }
    let removed = remove(&call.api, request).await?;
    let space_reclaimed = removed.iter().filter(|record| !record.is_shared).map(|record| record.size_bytes).sum();
    let caches_deleted = (!removed.is_empty()).then(|| removed.into_iter().map(|record| record.id).collect());
    Ok(Reply::json(&CachesPruned { caches_deleted, space_reclaimed }))
}

/// Answers `Control/DiskUsage`.
pub(super) async fn list_for_buildx(api: &ApiState, request: DiskUsageRequest) -> Result<Vec<UsageRecord>, HttpError> {
    let is_selected = selection(&request.filter, request.age_limit)?;
    Ok(records(api).await.into_iter().filter(is_selected).map(usage_record).collect())
}

/// Answers `Control/Prune`.
pub(super) async fn prune_for_buildx(api: &ApiState, request: PruneRequest) -> Result<Vec<UsageRecord>, HttpError> {
    Ok(remove(api, request).await?.into_iter().map(usage_record).collect())
}

fn usage_record(record: CacheRecord) -> UsageRecord {
    UsageRecord {
        record_type: type_name(&record).to_owned(),
        mutable: !matches!(record.kind, CacheKind::Step),
        id: record.id,
        description: record.description,
        in_use: record.is_in_use,
        shared: record.is_shared,
        size: record.size_bytes.cast_signed(),
        created_at: Some(timestamp(record.created_s * NANOS_PER_SECOND)),
        last_used_at: Some(timestamp(record.last_used_s * NANOS_PER_SECOND)),
        usage_count: record.usage_count.cast_signed(),
        ..UsageRecord::default()
    }
}
