//! Adds measurements to the current minute, and reduces stored minutes to the points of a chart.

use std::collections::BTreeMap;

use skep_proto::model::history::{MINUTE_MS, MS_NS};
use skep_proto::pb;

use crate::node::{NodeHistory, now_ns};
use crate::ring::{self, SampleSlot};
use crate::segments::SeriesName;

const CPU_UNIT: u64 = 1_000;
const MEMORY_UNIT: u64 = 4 << 10;
const DISK_UNIT: u64 = 1 << 20;

/// What the tasks of a service, or a whole machine, have used in the last seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServiceUse {
    /// One busy core is 1,000,000,000.
    pub nano_cpus: u64,
    /// The memory without caches.
    pub memory_bytes: u64,
    /// The limit of CPU, or 0.
    pub limit_nano_cpus: u64,
    /// The limit of memory, or 0.
    pub limit_memory_bytes: u64,
}

/// One measurement of a node.
#[derive(Debug, Default)]
pub(crate) struct NodeUse {
    services: BTreeMap<String, ServiceUse>,
    machine: Option<(ServiceUse, pb::DiskSpace)>,
}

pub(crate) fn narrow(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn this_minute() -> u32 {
    narrow(now_ns() / MS_NS / MINUTE_MS)
}

impl SampleSlot {
    fn add_use(&mut self, used: ServiceUse) {
        let cpu = used.nano_cpus / CPU_UNIT;
        let readings = u64::from(self.readings);
        self.mean_cpu = narrow((u64::from(self.mean_cpu) * readings + cpu) / (readings + 1));
        self.readings += 1;
        self.peak_cpu = self.peak_cpu.max(narrow(cpu));
        // The limits of the peak count, because a release has twice the tasks for a moment.
        let memory = narrow(used.memory_bytes / MEMORY_UNIT).max(1);
        if memory >= self.peak_memory {
            self.peak_memory = memory;
            self.cpu_limit = narrow(used.limit_nano_cpus / CPU_UNIT);
            self.memory_limit = narrow(used.limit_memory_bytes / MEMORY_UNIT);
        }
    }

    fn point(&self, is_machine: bool) -> pb::SamplePoint {
        let counts = self.counts.map(u64::from);
        let disk = |place: usize| if is_machine { counts[place] * DISK_UNIT } else { 0 };
        pb::SamplePoint {
            at: u64::from(self.minute) * MINUTE_MS,
            minutes: 1,
            mean_nano_cpus: u64::from(self.mean_cpu) * CPU_UNIT,
            peak_nano_cpus: u64::from(self.peak_cpu) * CPU_UNIT,
            peak_memory_bytes: u64::from(self.peak_memory) * MEMORY_UNIT,
            limit_nano_cpus: u64::from(self.cpu_limit) * CPU_UNIT,
            limit_memory_bytes: u64::from(self.memory_limit) * MEMORY_UNIT,
            server_errors: self.errors.into(),
            latencies: if is_machine || counts == [0; 8] { Vec::new() } else { counts.into() },
            disk_used_bytes: disk(0),
            disk_total_bytes: disk(1),
        }
    }
}

/// Adds a minute to the point of its step. Peaks keep their height.
fn add_minute(points: &mut Vec<pb::SamplePoint>, minute: pb::SamplePoint, step_ms: u64) {
    let at = minute.at - minute.at % step_ms;
    let Some(point) = points.last_mut().filter(|point| point.at == at) else {
        return points.push(pb::SamplePoint { at, ..minute });
    };
    let minutes = u64::from(point.minutes);
    point.mean_nano_cpus = (point.mean_nano_cpus * minutes + minute.mean_nano_cpus) / (minutes + 1);
    point.minutes += 1;
    point.peak_nano_cpus = point.peak_nano_cpus.max(minute.peak_nano_cpus);
    if minute.peak_memory_bytes >= point.peak_memory_bytes {
        point.peak_memory_bytes = minute.peak_memory_bytes;
        point.limit_nano_cpus = minute.limit_nano_cpus;
        point.limit_memory_bytes = minute.limit_memory_bytes;
    }
    point.disk_used_bytes = point.disk_used_bytes.max(minute.disk_used_bytes);
    point.disk_total_bytes = minute.disk_total_bytes;
    point.add_requests(&minute);
}

impl NodeHistory {
    /// Leaves a measurement of the services with these ids, and of the machine, for the next round. Does not block.
    pub fn add_use(&self, services: BTreeMap<String, ServiceUse>, machine: Option<(ServiceUse, pb::DiskSpace)>) {
        *self.measured.lock() = NodeUse { services, machine };
    }

    /// Adds the last measurement to the current minute.
    pub(crate) fn take_use(&self) {
        let NodeUse { services, machine } = std::mem::take(&mut *self.measured.lock());
        let logs = self.live_logs();
        let sources: BTreeMap<_, _> = logs.iter().map(|log| (&log.source.service_id, &log.source)).collect();
        for (source, used) in services.iter().filter_map(|(id, used)| Some((sources.get(id)?, used))) {
            self.sample(&SeriesName::of(source), false, |slot| slot.add_use(*used));
        }
        if let Some((used, disk)) = machine {
            self.sample(&SeriesName::default(), false, |slot| {
                slot.add_use(used);
                slot.counts[0] = narrow(disk.total_bytes.saturating_sub(disk.available_bytes) / DISK_UNIT);
                slot.counts[1] = narrow(disk.total_bytes / DISK_UNIT);
            });
        }
        self.store_minutes(false);
    }

    /// Changes the current minute of a series. It is written at its end, or at once if it `is_urgent`.
    pub(crate) fn sample(&self, series: &SeriesName, is_urgent: bool, change: impl FnOnce(&mut SampleSlot)) {
        if !self.is_on() {
            return;
        }
        let minute = this_minute();
        let dir = series.dir(&self.root);
        let mut minutes = self.minutes.lock();
        let slot = minutes.entry(series.clone()).or_insert_with(|| {
            // An earlier daemon may have begun this minute.
            let mut slot = SampleSlot { minute, ..Default::default() };
            ring::read(&dir, &(minute..=minute), |stored| slot = stored);
            slot
        });
        // A slot that cannot be written shows as a gap.
        if slot.minute != minute {
            drop(std::mem::replace(slot, SampleSlot { minute, ..Default::default() }).write(&dir));
        }
        change(slot);
        if is_urgent {
            drop(slot.write(&dir));
        }
    }

    /// Writes the minutes that have ended, and with `all`, at the end of the daemon, the current one too.
    pub fn store_minutes(&self, all: bool) {
        if all {
            self.mark_running();
        }
        let minute = this_minute();
        self.minutes.lock().retain(|series, slot| {
            let stays = !all && slot.minute == minute;
            if !stays {
                drop(slot.write(&series.dir(&self.root)));
            }
            stays
        });
    }

    /// Returns the points of one series for a question.
    pub(crate) fn points(&self, series: &SeriesName, question: &pb::HistoryQuestion) -> Vec<pb::SamplePoint> {
        let (since, until) = question.query.as_ref().map_or((0, 0), |query| (query.since, query.until));
        let first = narrow(since / MINUTE_MS).min(u32::MAX - 2 * ring::SLOTS);
        let minutes =
            first..=narrow(until.saturating_sub(1) / MINUTE_MS).min(this_minute().max(first + ring::SLOTS - 1));
        let current = self.minutes.lock().get(series).copied().filter(|slot| minutes.contains(&slot.minute));
        let mut points = Vec::new();
        let mut add = |slot: SampleSlot| {
            if question.minutes.is_empty() || question.minutes.binary_search(&slot.minute).is_ok() {
                let point = slot.point(series.service.is_empty());
                if !question.only_bad_minutes || point.is_bad() {
                    add_minute(&mut points, point, question.step_ms.max(MINUTE_MS));
                }
            }
        };
        ring::read(&series.dir(&self.root), &minutes, |slot| {
            if current.is_none_or(|current| current.minute != slot.minute) {
                add(slot);
            }
        });
        current.into_iter().for_each(add);
        points
    }
}
