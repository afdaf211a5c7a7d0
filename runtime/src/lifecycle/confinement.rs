//! Chooses the AppArmor profile and the SELinux labels of a container, and labels its files.

use std::path::Path;

use skep_common::path::clean_path;

use super::RuntimeError;
use super::create::file_error;
use super::host_setup::{base_layer, step_base_layer};
use super::runtime::Runtime;
use crate::container::{ContainerId, ContainerSpec, MountSource, NamespaceMode, OptionError, SecurityModules};
use crate::rootfs::OverlayDirs;
use crate::security::apparmor::DEFAULT_PROFILE;
use crate::security::modules::{SelinuxSupport, relabel};
use crate::security::selinux::{self, SelinuxLabels};

impl Runtime {
    /// Returns the profile and the labels with which a container was created, or `None` if the
    /// container does not exist.
    #[must_use]
    pub fn confinement(&self, id: &ContainerId) -> Option<SecurityModules> {
        self.registry.get(id).ok().map(|container| container.record.confinement.clone())
    }

    /// Returns the security module that protects new containers by default: `apparmor` or
    /// `selinux`.
    #[must_use]
    pub fn security_module(&self) -> Option<&'static str> {
        match self.security.selinux {
            SelinuxSupport::Active(_) => Some("selinux"),
            _ => (self.security.has_apparmor && self.security.warning().is_none()).then_some("apparmor"),
        }
    }

    /// Returns a warning if the kernel has AppArmor or SELinux, but containers cannot use it.
    #[must_use]
    pub fn security_warning(&self) -> Option<String> {
        self.security.warning()
    }

    pub(super) fn choose_confinement(
        &self,
        id: &ContainerId,
        spec: &ContainerSpec,
    ) -> Result<SecurityModules, OptionError> {
        Ok(SecurityModules { apparmor: self.choose_profile(spec)?, selinux: self.choose_labels(id, spec)? })
    }

    fn choose_profile(&self, spec: &ContainerSpec) -> Result<Option<String>, OptionError> {
        let name = &spec.apparmor;
        let reason = match name.as_str() {
            "unconfined" => return Ok(None),
            "" if spec.privileged => return Ok(None),
            "" | DEFAULT_PROFILE | "docker-default" if self.security.ensure_default_profiles() => {
                let has_init = spec.init && spec.namespaces.pid == NamespaceMode::Own;
                let names = &self.security.profiles;
                return Ok(Some(if has_init { names.init.clone() } else { names.default.clone() }));
            }
            "" => return Ok(None),
            "docker-default" if !self.security.has_apparmor => return Ok(None),
            // The kernel would cut off a name that is too long or contains a control character.
            _ if name.len() > 255 || name.contains(char::is_control) => "a name has at most 255 printable characters",
            _ if self.security.has_apparmor => {
                // A user's profile needs the setup profile too.
                if self.security.profiles.setup.is_some() {
                    self.security.ensure_default_profiles();
                }
                return Ok(Some(name.clone()));
            }
            _ => "AppArmor is not enabled in the kernel of this machine; enable it, or remove the option",
        };
        Err(OptionError::AppArmor { name: name.clone(), reason })
    }

    /// Returns the SELinux labels of a new container. As in Docker, a container that joins the pid
    /// or IPC namespace of another container gets that container's labels, unless the spec has its
    /// own SELinux options.
    fn choose_labels(&self, id: &ContainerId, spec: &ContainerSpec) -> Result<Option<SelinuxLabels>, OptionError> {
        let refuse = |option: &String, reason| Err(OptionError::Selinux { option: option.clone(), reason });
        if let Some(option) = spec.selinux.iter().find(|option| !selinux::is_option(option)) {
            return refuse(option, "write disable, or user, role, type, filetype or level with a colon and a name");
        }
        if spec.selinux.iter().any(|option| option == selinux::DISABLE) {
            return Ok(None);
        }
        let policy = match (&self.security.selinux, spec.selinux.first()) {
            (SelinuxSupport::Active(policy), None) => policy,
            (SelinuxSupport::Active(policy), Some(_)) => return Ok(Some(policy.labels(id.as_str(), &spec.selinux))),
            (SelinuxSupport::Unusable(reason), Some(option)) => return refuse(option, *reason),
            // Without SELinux, ignore the options, as Docker does. So the same service can run on
            // nodes with and without SELinux.
            (SelinuxSupport::Absent, _) | (_, None) => return Ok(None),
        };
        Ok(match [&spec.namespaces.pid, &spec.namespaces.ipc] {
            modes if spec.privileged || modes.contains(&&NamespaceMode::Host) => None,
            [NamespaceMode::Container(other), _] | [_, NamespaceMode::Container(other)] => {
                self.confinement(other).and_then(|other| other.selinux)
            }
            _ => Some(policy.labels(id.as_str(), &[])),
        })
    }

    /// Sets the SELinux label on the files of all image layers. A label on the mount is not enough,
    /// because the kernel ignores that label for memory-mapped files. Layers that are added later
    /// inherit the label from their directory.
    pub(super) fn label_images(&self) -> Result<(), RuntimeError> {
        let SelinuxSupport::Active(policy) = &self.security.selinux else { return Ok(()) };
        let data = &self.config.data_dir;
        let dirs = [data.join("images"), base_layer(data), step_base_layer(data)];
        dirs.iter().filter(|dir| dir.exists()).try_for_each(|dir| set_label(dir, "", &policy.read_only_file))
    }
}

/// Labels the writable layer of a container, and the sources of the mounts in `spec.relabel`.
pub(super) fn label_files(
    spec: &ContainerSpec,
    overlay: &OverlayDirs,
    labels: &SelinuxLabels,
) -> Result<(), RuntimeError> {
    [&overlay.upper, &overlay.work].into_iter().try_for_each(|dir| set_label(dir, "", &labels.mount))?;
    for mount in &spec.mounts {
        if let MountSource::Path { path, subpath, .. } = &mount.source
            && let Some(relabel) = spec.relabel.get(&clean_path(&mount.target))
        {
            set_label(path, subpath, &labels.for_source(*relabel))?;
        }
    }
    Ok(())
}

fn set_label(path: &Path, subpath: &str, label: &str) -> Result<(), RuntimeError> {
    relabel(path, subpath, label).map_err(file_error("set the SELinux label of", path))
}
