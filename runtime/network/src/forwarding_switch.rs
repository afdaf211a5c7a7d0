//! Switches the machine's forwarding on for the containers, and restores the settings afterwards.
//! The module `forwarding` explains the rules.

use std::collections::BTreeSet;

use crate::bridge::GROUP;
use crate::forwarding::{ForeignTraffic, Forwarding, NEW_INTERFACES};
use crate::link::Link;
use crate::{NetworkError, bridge, forwarding, kernel_settings};

/// The forwarding settings that the machine has without Skep. The methods get the machine's
/// interfaces, except loopback and the veth pairs of containers.
#[derive(Debug, Default)]
pub(crate) struct ForwardingSwitch {
    /// `None` before the settings were read, and while the machine is a router.
    ipv4: Option<Forwarding>,
    ipv6: Ipv6Forwarding,
}

#[derive(Debug, Default)]
enum Ipv6Forwarding {
    /// No network needs IPv6 forwarding.
    #[default]
    Unused,
    WasOn,
    /// Forwarding was off for the machine. These interfaces still had the setting on, which makes
    /// them act as routers in neighbour discovery. The machine's setting overwrites theirs.
    WasOff(BTreeSet<String>),
}

fn foreign_names(links: &[Link]) -> Vec<&str> {
    links.iter().filter(|link| link.group != GROUP).map(|link| link.name.as_str()).collect()
}

fn setting_names(links: &[Link]) -> impl Iterator<Item = &str> {
    links.iter().map(|link| link.name.as_str()).chain([NEW_INTERFACES])
}

impl ForwardingSwitch {
    /// Returns whether IPv6 forwarding was off until Skep enabled it.
    pub(crate) const fn restricts_ipv6(&self) -> bool {
        matches!(self.ipv6, Ipv6Forwarding::WasOff(_))
    }

    /// Reads the IPv6 settings when the first network needs them, and restores them when no network
    /// does. `main` is the name of the default network's bridge.
    pub(crate) fn need_ipv6(&mut self, is_needed: bool, links: &[Link], main: &str) -> Result<(), NetworkError> {
        let own = || links.iter().filter(|link| link.name == main || bridge::belongs_to(link, main));
        if matches!(self.ipv6, Ipv6Forwarding::Unused) {
            if own().any(bridge::has_ipv6_mark) {
                self.ipv6 = Ipv6Forwarding::WasOff(own().flat_map(forwarding::ipv6_from_alias).collect());
            } else if is_needed && kernel_settings::is_forwarding_ipv6("all") {
                self.ipv6 = Ipv6Forwarding::WasOn;
            } else if is_needed {
                let names = foreign_names(links).into_iter().chain([NEW_INTERFACES]);
                let on = names.filter(|name| kernel_settings::is_forwarding_ipv6(name));
                self.ipv6 = Ipv6Forwarding::WasOff(on.map(str::to_owned).collect());
            }
        }
        if !is_needed && let Ipv6Forwarding::WasOff(on) = std::mem::take(&mut self.ipv6) {
            kernel_settings::stop_forwarding_ipv6(setting_names(links), &on)?;
        }
        Ok(())
    }

    /// Reads the IPv4 settings. `has_table` tells whether an earlier daemon has left its table. If
    /// that daemon's record is lost, the settings are its own, and count as off.
    pub(crate) fn read(
        &mut self,
        links: &[Link],
        has_table: impl FnOnce() -> Result<bool, NetworkError>,
    ) -> Result<(), NetworkError> {
        if kernel_settings::is_forwarding("all") == Some(true) {
            self.ipv4 = None;
            return Ok(());
        }
        let mut found = match self.ipv4.take().or_else(|| links.iter().find_map(forwarding::from_alias)) {
            Some(known) => known,
            None if kernel_settings::is_forwarding(NEW_INTERFACES) == Some(true) && has_table()? => {
                Forwarding::default()
            }
            None => Forwarding::all(),
        };
        found.record_off(&foreign_names(links), |name| kernel_settings::is_forwarding(name) == Some(false));
        self.ipv4 = Some(found);
        Ok(())
    }

    /// Returns the record of the settings, for the alias of the default network's bridge.
    pub(crate) fn alias(&self) -> String {
        let ipv6 = if let Ipv6Forwarding::WasOff(on) = &self.ipv6 { Some(on) } else { None };
        forwarding::to_alias(self.ipv4.as_ref(), ipv6)
    }

    /// Returns the allowed IPv4 and IPv6 traffic between interfaces that do not belong to Skep.
    /// `None` allows all traffic.
    pub(crate) fn foreign_traffic(&self, links: &[Link]) -> [Option<ForeignTraffic>; 2] {
        let bridges = links.iter().filter(|link| link.kind == "bridge" && link.group != GROUP);
        let bridges: BTreeSet<String> = bridges.map(|link| link.name.clone()).collect();
        let ipv6 = self.restricts_ipv6().then(|| {
            let forced = foreign_names(links).into_iter().filter(|name| kernel_settings::is_forced_ipv6(name));
            Forwarding { is_on: false, exceptions: forced.map(str::to_owned).collect() }
        });
        [self.ipv4.clone(), ipv6].map(|before| Some(ForeignTraffic { before: before?, bridges: bridges.clone() }))
    }

    /// Enables forwarding for all existing and future interfaces, unless the machine is already a
    /// router.
    pub(crate) fn enable(&self, links: &[Link]) -> Result<(), NetworkError> {
        let was_stopped = matches!(self.ipv6, Ipv6Forwarding::WasOn) && !kernel_settings::is_forwarding_ipv6("all");
        if self.restricts_ipv6() || was_stopped {
            kernel_settings::start_forwarding_ipv6(setting_names(links))?;
        }
        if self.ipv4.is_none() {
            return Ok(());
        }
        setting_names(links).try_for_each(|name| kernel_settings::set_forwarding(name, true))
    }

    /// Reverts [`Self::enable`] for IPv4 if no other Skep daemon needs forwarding.
    pub(crate) fn restore(&mut self, links: &[Link], main: &str) -> Result<(), NetworkError> {
        let stored = links.iter().find(|link| link.name == main).and_then(forwarding::from_alias);
        let Some(before) = self.ipv4.take().or(stored) else { return Ok(()) };
        let is_needed = links.iter().any(|link| link.name != main && forwarding::from_alias(link).is_some());
        if is_needed || kernel_settings::is_forwarding("all") == Some(true) {
            return Ok(());
        }
        setting_names(links)
            .filter(|name| !before.has(name))
            .try_for_each(|name| kernel_settings::set_forwarding(name, false))
    }
}
