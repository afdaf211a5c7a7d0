//! The check of all acknowledged writes at the end of a run.

use super::{Finding, Line, Row, Timing};
use crate::Result;
use crate::site::Site;
use crate::visitors::Store;

pub(super) const ROW: Row = Row {
    name: "writes",
    timing: Timing::Last,
    lines: &[Line {
        title: "acknowledged writes that are missing, beside those that a recovery gives up",
        limit: "none",
    }],
    measure,
};

fn measure(site: &Site) -> Result<Vec<Finding>> {
    let (mut parts, mut holds) = (Vec::new(), true);
    for (store, name) in [(Store::Postgres, "transactions"), (Store::Uploads, "uploads")] {
        site.visitors.wait_for_write(store)?;
        let all = site.visitors.receipts(store).len();
        let lost = site.visitors.take_lost(site, store)?.len();
        parts.push(format!("{lost} of {all} {name}"));
        holds &= lost == 0;
    }
    Ok(vec![Finding { measured: parts.join("; "), holds }])
}
