//! Follows `docs/recipes.md` with a real PostgreSQL, and checks the rows after each step.
//!
//! The files and the commands come from the page. One build of PostgreSQL stands for both major
//! versions. Like the public images, each stand-in refuses the files of the other one.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::{CommandResult, Machine, SKEP, TestNetwork, busybox_tar, can_run};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The test ends at this heading, because the recipes below it need three nodes.
const CLUSTERS: &str = "\n## Clusters of databases\n";

/// Each service gets this line, which saves five seconds in each deploy.
const SHORT_MONITOR: &str = "    deploy: {update_config: {monitor: 1ms}}";

const DOCKERFILE: &str = r#"
FROM postgres-files AS postgres
ARG MAJOR
ENV PG_MAJOR=$MAJOR PGDATA=/var/lib/postgresql/data PGHOST=/tmp
COPY <<'END' /start
if [ ! -e "$PGDATA/PG_VERSION" ]; then
  chown postgres "$PGDATA"
  su postgres -c 'initdb --no-sync --auth trust --wal-segsize 1'
  echo "$PG_MAJOR" >"$PGDATA/major"
fi
[ "$(cat "$PGDATA/major")" = "$PG_MAJOR" ]
exec su postgres -c 'exec postgres -h 0.0.0.0 -k /tmp -c jit=off'
END
VOLUME /var/lib/postgresql/data
STOPSIGNAL SIGINT
CMD ["sh", "-e", "/start"]

FROM scratch AS hello
ADD busybox.tar /
STOPSIGNAL SIGKILL
CMD ["sleep", "9999"]
"#;

/// Returns the path of a root filesystem with PostgreSQL, and with the clients that the page uses.
fn postgres_files() -> String {
    let script = fs::read_to_string(format!("{ROOT}/tests/endurance/prepare")).unwrap();
    assert!(script.contains("pg_isready}"), "the script has another list of programs");
    let script = script.replace("pg_isready}", "pg_isready,psql,pg_dump,pg_dumpall,vacuumdb}");
    let folder = format!("{ROOT}/target/recipes");
    let mut command = Command::new("bash");
    command.args(["-c", &script, "prepare", &folder, "postgres"]).stdin(Stdio::null());
    assert!(command.status().unwrap().success());
    format!("{folder}/postgres.tar")
}

fn build_images(machine: &Machine) {
    let folder = tempfile::tempdir().unwrap();
    let context = folder.path().to_str().unwrap();
    fs::write(folder.path().join("Dockerfile"), DOCKERFILE).unwrap();
    busybox_tar(&folder.path().join("busybox.tar"));
    machine.skep(&["image", "import", &postgres_files(), "postgres-files"]).ok();
    for major in [16, 17] {
        let (argument, tag) = (format!("MAJOR={major}"), format!("postgres:{major}-alpine"));
        machine.skep(&["build", "--target", "postgres", "--build-arg", &argument, "-t", &tag, context]).ok();
    }
    machine.skep(&["build", "--target", "hello", "-t", "skep/hello", context]).ok();
}

/// A user who follows the page from top to bottom.
struct Reader<'a> {
    machine: &'a Machine,
    folder: tempfile::TempDir,
    /// The sections that are still to follow, the next one last.
    sections: Vec<String>,
}

impl<'a> Reader<'a> {
    fn new(machine: &'a Machine) -> Self {
        let page = fs::read_to_string(format!("{ROOT}/docs/recipes.md")).unwrap();
        let (page, _) = page.split_once(CLUSTERS).unwrap();
        let page = page.replace(" n1", &format!(" {}", machine.hostname));
        let mut sections: Vec<String> = page.split("\n##").filter(|it| it.contains("```")).map(str::to_owned).collect();
        sections.reverse();
        Self { machine, folder: tempfile::tempdir().unwrap(), sections }
    }

    /// Follows the code blocks of the next section, which must have this title.
    fn follow(&mut self, title: &str) {
        let section = self.sections.pop().unwrap();
        assert_eq!(section.lines().next().unwrap().trim_start_matches(['#', ' ']), title);
        for block in section.split("```").skip(1).step_by(2) {
            match block.split_once('\n').unwrap() {
                ("yaml", text) => {
                    let name = text.lines().next().unwrap().strip_prefix("# ").unwrap();
                    let text = text.replace("    image:", &format!("{SHORT_MONITOR}\n    image:"));
                    fs::write(self.folder.path().join(name), text).unwrap();
                }
                ("diff", text) => self.edit(text),
                (_, text) => text.lines().for_each(|line| drop(self.shell(line).ok())),
            }
        }
    }

    /// Changes `compose.yaml`. In `diff`, each removed line is followed by its replacement.
    fn edit(&self, diff: &str) {
        let path = self.folder.path().join("compose.yaml");
        let mut text = fs::read_to_string(&path).unwrap();
        let mut lines = diff.lines();
        while let Some(removed) = lines.next() {
            let old = format!("\n{}\n", removed.strip_prefix('-').unwrap());
            let new = format!("\n{}\n", lines.next().unwrap().strip_prefix('+').unwrap());
            assert_eq!(text.matches(&old).count(), 1, "{old} in {text}");
            text = text.replace(&old, &new);
        }
        fs::write(path, text).unwrap();
    }

    fn shell(&self, line: &str) -> CommandResult {
        let path = format!("{}:{}", Path::new(SKEP).parent().unwrap().display(), std::env::var("PATH").unwrap());
        let mut command = Command::new("timeout");
        command.args(["300", "bash", "-xo", "pipefail", "-c", line]).current_dir(self.folder.path());
        command.env("SKEP_HOST", format!("unix://{}", self.machine.run_dir().join("skep.sock").display()));
        command.env("PATH", path).env("DB_PASSWORD", "choose-one").stdin(Stdio::null());
        CommandResult::of(command.output().unwrap())
    }
}

fn sql(machine: &Machine, service: &str, statement: &str) -> String {
    machine.skep(&["exec", service, "psql", "-qAt", "-U", "postgres", "-c", statement]).ok().trim().to_owned()
}

fn add_row(machine: &Machine, service: &str, item: &str) {
    sql(machine, service, &format!("INSERT INTO orders (item) VALUES ('{item}')"));
}

fn rows(machine: &Machine, service: &str) -> String {
    sql(machine, service, "SELECT string_agg(item, ' ' ORDER BY id) FROM orders")
}

fn volumes(machine: &Machine) -> Vec<String> {
    machine.column(&["volume", "ls"], "{{.Name}}")
}

fn services(machine: &Machine) -> Vec<String> {
    machine.column(&["service", "ls"], "{{.Name}} {{.Replicas}}")
}

#[test]
fn recipes_keep_all_rows() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = &network.machine();
    machine.init();
    build_images(machine);
    machine.skep(&["backup-target", "add", "safe", &machine.scratch("safe").display().to_string()]).ok();
    let mut reader = Reader::new(machine);
    reader.follow("Recipes for data");
    sql(machine, "shop_db", "CREATE TABLE orders (id serial, item text)");
    add_row(machine, "shop_db", "apple");

    reader.follow("A staging copy");
    add_row(machine, "staging_db", "trial");
    add_row(machine, "shop_db", "bread");
    assert_eq!(rows(machine, "staging_db"), "apple trial");
    machine.skep(&["volume", "snapshot", "create", "shop_data"]).ok();
    reader.follow("Refresh the copy");
    assert_eq!(rows(machine, "staging_db"), "apple bread");
    machine.skep(&["volume", "snapshot", "restore", "shop_data", "--as", "staging_data", "--replace"]).ok();
    assert_eq!(volumes(machine).len(), 3, "only the last refresh keeps the replaced files");
    reader.follow("Remove the copy");
    assert_eq!(volumes(machine), ["shop_data"]);

    reader.follow("Start the new server");
    add_row(machine, "shop_db", "cheese");
    reader.follow("Copy the databases");
    reader.follow("Switch");
    assert_eq!(services(machine), ["shop_db 1/1", "shop_web 1/1"]);
    assert_eq!(sql(machine, "shop_db", "SELECT pg_read_file('major')"), "17");
    add_row(machine, "shop_db", "dates");
    assert_eq!(rows(machine, "shop_db"), "apple bread cheese dates");
    assert_eq!(volumes(machine), ["shop_data", "shop_data17"]);
    reader.follow("Remove the old data");

    reader.follow("A renamed stack");
    assert_eq!(services(machine), ["store_db 1/1", "store_web 1/1"]);
    assert_eq!(rows(machine, "store_db"), "apple bread cheese dates");
    assert_eq!(volumes(machine), ["shop_data17"]);
    assert!(reader.sections.is_empty(), "the test does not follow {:?}", reader.sections);
}
