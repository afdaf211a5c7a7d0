//! The Compose files of the operator. `compose.yaml` has the services, and the override file `prod.yaml`
//! has the mount of the database.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::knowledge::{Database, Operator, SHOP, Storage};
use super::reports::{Service, services};
use super::shop::{Release, SCHEMA_SERVER};
use super::site::MANAGER;

/// The folders with a checkout of the projects. The first deploy comes from the first one.
pub(super) const FOLDERS: [&str; 3] = ["ann", "bob", "pipeline"];

/// Compose files, and the place and name from which the operator deploys them.
#[derive(Clone, Debug)]
pub(super) struct Project {
    pub(super) database: usize,
    pub(super) folder: &'static str,
    pub(super) stack: String,
    /// The key of the database's service.
    pub(super) key: String,
    /// A new revision replaces the tasks of the database.
    pub(super) revision: u64,
    pub(super) replicas: u64,
    /// The full name of the volume, if the database has one.
    pub(super) volume: String,
    pub(super) has_database: bool,
    pub(super) has_override: bool,
    /// Only the shop has one.
    pub(super) release: Option<Release>,
}

impl Project {
    /// Returns the full name of the database's service.
    pub(super) fn service(&self) -> String {
        format!("{}_{}", self.stack, self.key)
    }
}

/// Returns a service that runs a shell script. Its short monitor time keeps the test short.
pub(super) fn service(script: &str) -> Value {
    json!({
        "image": "database",
        "command": ["sh", "-ec", script.replace('$', "$$")],
        "deploy": {"update_config": {"monitor": "1s"}, "rollback_config": {"monitor": "1s"}},
    })
}

/// Returns the service of a database, without its mount.
pub(super) fn database_service(script: &str, name: &str, revision: u64) -> Value {
    let mut service = service(script);
    service["environment"] = json!({"PGDATA": "/data/main", "DATABASE": name, "REVISION": revision.to_string()});
    service
}

/// Returns a service without tasks. It keeps a stack alive whose database has left.
pub(super) fn idle_service() -> Value {
    json!({"image": "database", "command": ["true"], "deploy": {"replicas": 0}})
}

impl Operator {
    /// Returns the project for the first deploy of a database.
    pub(super) fn first_project(&mut self, database: usize) -> Project {
        let name = self.databases[database].name;
        Project {
            database,
            folder: FOLDERS[0],
            stack: name.to_owned(),
            key: "db".to_owned(),
            revision: self.number(),
            replicas: 1,
            volume: format!("{name}_data"),
            has_database: true,
            has_override: true,
            release: (database == SHOP).then_some(Release { version: self.version, fault: None }),
        }
    }

    /// Chooses a database. Returns a project that describes its service and its data, with a new revision.
    pub(super) fn any_project(&mut self, fits: impl Fn(usize, &Database, &Service) -> bool) -> Option<Project> {
        let services = services(&self.site);
        let candidates = self.databases.iter().enumerate().filter_map(|(index, database)| {
            let service = services.iter().find(|service| service.database == database.name)?;
            fits(index, database, service).then_some((index, service))
        });
        let (index, service) = self.dice.pick(candidates)?;
        let (stack, key) = service.stack_and_key();
        let volume = self.databases[index].source.clone();
        let first = self.first_project(index);
        Some(Project { stack: stack.to_owned(), key: key.to_owned(), replicas: service.replicas, volume, ..first })
    }

    /// Like [`Self::any_project`], but leaves out the shop, whose deploys are releases.
    pub(super) fn project(&mut self, fits: impl Fn(&Database, &Service) -> bool) -> Option<Project> {
        self.any_project(|index, database, service| index != SHOP && fits(database, service))
    }

    pub(super) fn project_of(&mut self, database: usize) -> Project {
        self.any_project(|index, _, _| index == database).expect("the database has a service")
    }

    /// Writes a file on the manager. Returns its path for the test.
    pub(super) fn write_file(&self, file: &str, content: &str) -> PathBuf {
        let path = self.site.hosts[MANAGER].machine.scratch("srv").join(file);
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(&path, content)).unwrap();
        path
    }

    /// Writes Compose files into a folder. Returns the command that deploys them.
    pub(super) fn deploy_files(&self, folder: &str, files: &[Value], stack: &str) -> String {
        let mut line = "stack deploy --resolve-image never".to_owned();
        for (name, content) in ["compose.yaml", "prod.yaml"].iter().zip(files) {
            self.write_file(&format!("{folder}/{name}"), &content.to_string());
            line += &format!(" -c {}/{folder}/{name}", self.site.srv().display());
        }
        format!("{line} {stack}")
    }

    /// Writes the files of a project. Returns the command that deploys them with these flags.
    pub(super) fn deploy(&self, project: &Project, flags: &str) -> String {
        self.note(&format!("{project:?}"));
        let mut files = vec![self.base_file(project)];
        if project.has_database && project.has_override {
            files.push(self.override_file(project));
        }
        let folder = format!("{}/{}", project.folder, self.databases[project.database].name);
        format!("{} {flags}", self.deploy_files(&folder, &files, &project.stack))
    }

    fn base_file(&self, project: &Project) -> Value {
        let mut services = json!({"tools": idle_service()});
        let mut script = self.site.engine.script();
        if let Some(release) = project.release {
            release.add_to(&mut services);
            script = format!("{SCHEMA_SERVER}\n{script}");
        }
        let mut database = database_service(&script, self.databases[project.database].name, project.revision);
        database["deploy"]["replicas"] = json!(project.replicas);
        if project.replicas > 1 {
            database["deploy"]["placement"] = json!({"max_replicas_per_node": 1});
        }
        if project.has_database {
            services[&project.key] = database;
        }
        json!({"services": services})
    }

    fn override_file(&self, project: &Project) -> Value {
        let Database { name, storage, .. } = self.databases[project.database];
        let source = match storage {
            Storage::Volume => "data".to_owned(),
            Storage::Path => format!("{}/disk/{name}", self.site.srv().display()),
            Storage::ProjectPath => "./data".to_owned(),
        };
        let mut file = json!({"services": {&project.key: {"volumes": [format!("{source}:/data")]}}});
        if storage == Storage::Volume {
            let is_default = project.volume == format!("{}_data", project.stack);
            file["volumes"]["data"] = if is_default { json!({}) } else { json!({"name": project.volume}) };
        } else {
            // The operator also plays the loss of data that has no snapshots.
            file["services"][&project.key]["deploy"] = json!({"labels": {"skep.backup./data": "false"}});
        }
        file
    }
}
