//! Stores and finds the failed and slow requests. The body of their frames is a [`pb::RequestRecords`].

use std::cmp::Reverse;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use prost::Message;
use skep_proto::model::history::{MS_NS, TAIL_MAX, time_text};
use skep_proto::pb;

use crate::answer::HistoryScan;
use crate::node::{GapCause, NodeHistory, now_ns};
use crate::samples::narrow;
use crate::segments::{SegmentKind, SeriesName};

/// Returns the network of 24 or 48 bits that contains an address.
fn network_of(address: &str) -> String {
    match address.parse().map(|address: IpAddr| address.to_canonical()) {
        Ok(IpAddr::V4(address)) => format!("{}/24", Ipv4Addr::from_bits(address.to_bits() >> 8 << 8)),
        Ok(IpAddr::V6(address)) => format!("{}/48", Ipv6Addr::from_bits(address.to_bits() >> 80 << 80)),
        Err(_) => String::new(),
    }
}

impl NodeHistory {
    /// Stores failed requests, the oldest first. The edge had no room for `lost` later ones.
    pub fn add_requests(&self, stack: &str, service: &str, mut records: Vec<pb::RequestRecord>, lost: u64) {
        let series = SeriesName::new(stack, service);
        let all = records.len() as u64 + lost;
        let times = |records: &[pb::RequestRecord]| {
            let times = records.iter().map(|record| record.time_ns);
            times.clone().min().zip(times.max())
        };
        let whole = times(&records).unwrap_or((now_ns(), now_ns()));
        records.retain(|record| self.budget.lock().take_request(&series, record.status >= 500));
        let mut cause = GapCause::Requests;
        records.iter_mut().for_each(|record| record.client = network_of(&record.client));
        let mut kept = 0;
        if let Some((lowest_ns, highest_ns)) = times(&records) {
            let source = pb::LineSource { stack: series.stack.clone(), service: service.into(), ..Default::default() };
            let header = pb::FrameHeader { source: Some(source), lowest_ns, highest_ns, ..Default::default() };
            let count = records.len() as u64;
            let body = pb::RequestRecords { records, ..Default::default() }.encode_to_vec();
            match self.store(&series, SegmentKind::Requests, &header, &body) {
                Ok(true) => kept = count,
                _ => cause = GapCause::Disk,
            }
        }
        if kept < all {
            let end = if lost > 0 { now_ns() } else { whole.1 };
            self.note_gap((&series, SegmentKind::Requests), (whole.0, end), all - kept, cause);
        }
    }

    /// Adds requests to the samples of a service, with the counts of `SamplePoint.latencies`.
    pub fn count_requests(&self, stack: &str, service: &str, errors: u64, latencies: [u64; 8]) {
        // The minute of an incident must also survive a power loss.
        self.sample(&SeriesName::new(stack, service), errors > 0, |slot| {
            slot.errors = slot.errors.saturating_add(narrow(errors));
            slot.counts.iter_mut().zip(latencies).for_each(|(sum, count)| *sum = sum.saturating_add(narrow(count)));
        });
    }
}

impl HistoryScan<'_> {
    /// Sends the newest of the selected requests.
    pub(crate) fn send_requests(&mut self) -> std::io::Result<()> {
        let range = self.query.range_ns();
        let wanted = if self.query.tail == 0 { TAIL_MAX } else { self.query.tail.min(TAIL_MAX) } as usize;
        let mut frames = Vec::new();
        for series in self.series() {
            self.frames(&series, SegmentKind::Requests, &range, |header, frame| {
                frames.push((header.highest_ns, frame))
            })?;
        }
        frames.sort_by_key(|(highest_ns, _)| Reverse(*highest_ns));
        let time = |request: &pb::FailedRequest| request.record.as_ref().map_or(0, |record| record.time_ns);
        let mut found = Vec::new();
        // With enough requests, only those after this time matter.
        let mut floor_ns = None;
        for (highest_ns, frame) in frames {
            if floor_ns.is_some_and(|floor| highest_ns < floor) {
                break;
            }
            let stack = &frame.segment.series.stack;
            for record in pb::RequestRecords::decode(&self.read(&frame)?[..]).unwrap_or_default().records {
                if range.contains(&record.time_ns) && self.question.selects(stack, |it| it.has_request(stack, &record))
                {
                    self.served.insert(frame.segment.series.clone());
                    let request =
                        |record| pb::FailedRequest { record: Some(record), stack: stack.clone(), ..Default::default() };
                    found.extend(self.query.admits(&record).then(|| request(record)));
                }
            }
            if found.len() > 2 * wanted {
                found.sort_by_key(|request| Reverse(time(request)));
                found.truncate(wanted + 1);
                floor_ns = found.last().map(time);
            }
        }
        // A host names no service, so its gaps are known only now.
        for series in self.served.clone() {
            self.frames(&series, SegmentKind::Requests, &range, |_, _| {})?;
        }
        found.sort_by_key(time);
        let left_out = found.len().saturating_sub(wanted);
        if left_out > 0 && self.query.tail == 0 {
            let end = time_text(time(&found[left_out]) / MS_NS + 1_000);
            self.warn(format!("only the newest {wanted} requests are shown; `--until {end}` shows earlier ones"));
        }
        for request in found.into_iter().skip(left_out) {
            let bytes = request.encoded_len();
            self.page().requests.push(request);
            self.grow(bytes)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_address_names_only_a_network() {
        for (address, stored) in [
            ("203.0.113.77", "203.0.113.0/24"),
            ("::ffff:203.0.113.77", "203.0.113.0/24"),
            ("2001:db8:1:2:3::4", "2001:db8:1::/48"),
            ("visitor", ""),
        ] {
            assert_eq!(network_of(address), stored);
        }
    }
}
