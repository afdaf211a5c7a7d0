//! Converts resource limits and reservations. Most of them can be set either directly in the
//! service, or under `deploy`.

use skep_proto::pb;

use super::container::unless_default;
use super::stack::Converter;
use crate::field::{Field, Fields};
use crate::remark::Result;

/// The kernel's default for `cpu_period`, in microseconds.
const CPU_PERIOD_DEFAULT: u64 = 100_000;

impl Converter<'_> {
    pub(super) fn resources(
        &mut self,
        service: &Fields<'_>,
        deploy: &Fields<'_>,
        task: &mut pb::TaskSpec,
    ) -> Result<()> {
        let resources = deploy.get("resources").fields()?;
        let (limits, reservations) = (resources.get("limits").fields()?, resources.get("reservations").fields()?);
        let cpus = self.prefer(limits.get("cpus"), service.get("cpus"));
        let (quota, period) = (service.get("cpu_quota"), service.get("cpu_period"));
        if cpus.is_set() {
            self.prefer(cpus, quota);
        }
        let pids = self.prefer(limits.get("pids"), service.get("pids_limit")).number::<i64>()?;
        task.limits = Some(pb::Resources {
            nano_cpus: cpus.nano_cpus()?.unwrap_or(quota_as_nano_cpus(quota, period)?),
            memory_bytes: self.prefer(limits.get("memory"), service.get("mem_limit")).bytes()?.unwrap_or(0),
            // A negative number means "no limit".
            pids: pids.and_then(|pids| pids.try_into().ok()).unwrap_or(0),
        });
        task.reservations = Some(pb::Resources {
            nano_cpus: reservations.get("cpus").nano_cpus()?.unwrap_or(0),
            // `reservations.memory` takes precedence here. Even then, `mem_reservation` is not
            // ignored, because it also sets the soft memory limit.
            memory_bytes: reservations.get("memory").or(service.get("mem_reservation")).bytes()?.unwrap_or(0),
            pids: 0,
        });
        let generic = reservations.get("generic_resources").items()?;
        task.generic_reservations = generic.into_iter().map(generic_resource).collect::<Result<_>>()?;
        let gpus = self.prefer(reservations.get("devices"), service.get("gpus"));
        let count = self.gpus(gpus)?;
        task.generic_reservations.extend((count > 0).then(|| pb::GenericResource {
            kind: "gpu".to_owned(),
            count,
            names: Vec::new(),
        }));
        [resources, limits, reservations].iter().try_for_each(Fields::finish)
    }

    /// Chooses between two keys with the same meaning. Returns `first` if it is set, and otherwise
    /// `second`.
    pub(super) fn prefer<'f>(&mut self, first: Field<'f>, second: Field<'f>) -> Field<'f> {
        if first.is_set() && (!first.is_text() || first.text() != second.text()) {
            self.no_effect(second, &format!("{:?} in {} replaces it", first.key, first.place));
        }
        first.or(second)
    }

    /// Returns the number of GPUs that each task needs.
    fn gpus(&mut self, field: Field<'_>) -> Result<u64> {
        if field.is_text() {
            return self.gpu_count(field, field);
        }
        let mut total = 0_u64;
        for request in field.items()? {
            let fields = request.fields()?;
            let capabilities = fields.get("capabilities");
            let is_gpu = fields.get("driver").text()? == "nvidia" || field.key == "gpus";
            if !capabilities.texts()?.iter().any(|name| name == "gpu") && !is_gpu {
                return Err(capabilities.error("must contain gpu; name other devices in \"devices\" of the service"));
            }
            let (ids, count) = (fields.get("device_ids"), fields.get("count"));
            self.no_effect(fields.get("options"), "the node's CDI files describe its GPUs");
            total = total.saturating_add(match ids.texts()?.len() {
                0 => self.gpu_count(count, request)?,
                named => {
                    self.remarks.notice(
                        ids.place,
                        format!("each task gets {named} of its node's GPUs, which the node chooses"),
                    );
                    named as u64
                }
            });
            fields.finish()?;
        }
        Ok(total)
    }

    fn gpu_count(&mut self, count: Field<'_>, request: Field<'_>) -> Result<u64> {
        if !matches!(count.text()?.as_str(), "" | "all" | "-1") {
            return Ok(count.number()?.unwrap_or(0));
        }
        self.remarks.notice(
            request.place,
            "each task gets one GPU, because the scheduler needs a number; set \"count\" for more",
        );
        Ok(1)
    }
}

fn quota_as_nano_cpus(quota: Field<'_>, period: Field<'_>) -> Result<u64> {
    let quota = quota.number::<i32>()?.and_then(|quota| u64::try_from(quota).ok()).unwrap_or(0);
    let period = period.number::<u64>()?.filter(|period| *period > 0).unwrap_or(CPU_PERIOD_DEFAULT);
    Ok(quota * 1_000_000_000 / period)
}

fn generic_resource(field: Field<'_>) -> Result<pb::GenericResource> {
    let outer = field.fields()?;
    let fields = outer.get("discrete_resource_spec").fields()?;
    let (kind, count) = (fields.get("kind"), fields.get("value").number()?.unwrap_or(1));
    outer.finish()?;
    fields.finish()?;
    Ok(pb::GenericResource { kind: kind.required_text()?, count, names: Vec::new() })
}

/// Parses a list of per-disk limits. Each item has a `path` and a limit. `unit` is the name of the
/// key that holds the limit.
fn disk_limits(list: Field<'_>, unit: &'static str) -> Result<std::vec::IntoIter<(String, u64)>> {
    let mut limits = Vec::new();
    for item in list.items()? {
        let fields = item.fields()?;
        let (path, value) = (fields.get("path"), fields.get(unit));
        fields.finish()?;
        value.required_text()?;
        limits.push((path.required_text()?, value.bytes()?.unwrap_or(0)));
    }
    limits.retain(|(_, value)| *value != 0);
    Ok(limits.into_iter())
}

/// Returns the cgroup settings that apply only on the node and do not affect scheduling.
pub(super) fn cgroup(service: &Fields<'_>) -> Result<Option<pb::CgroupSettings>> {
    let block_io = service.get("blkio_config").fields()?;
    let blkio_weight = block_io.get("weight").number()?.unwrap_or(0);
    let disks = pb::CgroupSettings {
        device_weights: disk_limits(block_io.get("weight_device"), "weight")?.collect(),
        device_read_bps: disk_limits(block_io.get("device_read_bps"), "rate")?.collect(),
        device_write_bps: disk_limits(block_io.get("device_write_bps"), "rate")?.collect(),
        device_read_iops: disk_limits(block_io.get("device_read_iops"), "rate")?.collect(),
        device_write_iops: disk_limits(block_io.get("device_write_iops"), "rate")?.collect(),
        ..Default::default()
    };
    block_io.finish()?;
    let swap = service.get("memswap_limit").parsed("a size such as 2g, or -1", |text| {
        if text == "-1" { Some(-1) } else { skep_common::size::parse(text)?.try_into().ok() }
    })?;
    Ok(unless_default(pb::CgroupSettings {
        cpu_shares: service.get("cpu_shares").number()?.unwrap_or(0),
        cpuset_cpus: service.get("cpuset").text()?,
        memory_reservation_bytes: service.get("mem_reservation").bytes()?.unwrap_or(0),
        memory_swap_bytes: swap.unwrap_or(0),
        memory_swappiness: service.get("mem_swappiness").number()?,
        blkio_weight,
        oom_kill_disable: service.get("oom_kill_disable").flag()?,
        ..disks
    }))
}
