//! Tests outages that users of other orchestrators have reported. Each test reproduces one outage
//! and shows that Skep survives it.

mod disks;
mod joins;
mod load;
mod managers;
mod nodes;
