//! Knows the TCP ports that are not meant for the internet, in services and in plain containers.

/// The ports of databases, caches, queues and poolers, and of their consoles. The list leaves out ports that web
/// servers also use, such as 9000.
const DATA_PORTS: [u16; 43] = [
    1433, 1521, 2181, 2379, 2380, 3306, 4222, 4369, 5432, 5672, 5984, 6032, 6033, 6222, 6333, 6334, 6379, 6432, 6543,
    7474, 7687, 8086, 8222, 8529, 9042, 9092, 9093, 9094, 9200, 9300, 11211, 11300, 15672, 19530, 25672, 26257, 26379,
    27017, 27018, 28015, 29092, 33060, 61616,
];

/// Delve, JDWP, the console of Mailpit, Chrome and Node.js. The port 5678 of debugpy is also that of n8n.
const DEBUG_PORTS: [u16; 5] = [2345, 5005, 8025, 9222, 9229];

/// Other programs use the ports of these images, too. An object store has only its consoles here.
const IMAGE_PORTS: [(&str, &[u16]); 7] = [
    ("clickhouse", &[8123, 9000, 9009]),
    ("meilisearch", &[7700]),
    ("typesense", &[8108]),
    ("minio", &[9001, 9090]),
    ("rustfs", &[9001]),
    ("garage", &[3901, 3903]),
    ("seaweedfs", &[8888, 9333]),
];

/// The images of databases and poolers that often run without a volume, or on another port.
const DATABASE_IMAGES: &str = "postgres postgresql postgis mysql mariadb mongo mongodb redis valkey memcached pgbouncer \
    pgpool pgcat proxysql solr chroma weaviate manticore qdrant milvus";

/// Clients on the internet use these ports also of a database: the web of an image that has a site too, and MQTT.
const PUBLIC_PORTS: [u16; 4] = [80, 443, 1883, 8883];

/// Returns the last part of the name of an image, without its tag and digest.
#[must_use]
pub fn program_of(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or_default().rsplit('/').next().unwrap_or_default();
    name.split(':').next().unwrap_or_default()
}

/// Returns whether a port of a container leads to a database or a debugger. `writes_database` says whether the container
/// has the files of a known database.
#[must_use]
pub fn is_inner_port(image: &str, writes_database: bool, port: u16) -> bool {
    let program = program_of(image);
    let is_database =
        (writes_database || DATABASE_IMAGES.split(' ').any(|it| it == program)) && !program.contains("mosquitto");
    DATA_PORTS.contains(&port)
        || DEBUG_PORTS.contains(&port)
        || IMAGE_PORTS.iter().any(|(name, ports)| image.contains(name) && ports.contains(&port))
        || (is_database && !PUBLIC_PORTS.contains(&port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_of_databases_and_debuggers_are_inner_and_those_of_applications_are_not() {
        for (image, writes_database, port, expected) in [
            ("postgres:18@sha256:00", false, 5433, true),
            ("registry.test:5000/team/db:1", true, 5433, true),
            ("supabase/supavisor", false, 6543, true),
            ("node:26", false, 9229, true),
            ("minio/minio", false, 9001, true),
            ("minio/minio", false, 9000, false),
            ("dxflrs/garage:v2", false, 3900, false),
            ("mattrayner/lamp", true, 80, false),
            ("rabbitmq:4", true, 1883, false),
            ("eclipse-mosquitto:2", true, 9001, false),
            ("n8nio/n8n", false, 5678, false),
            ("postgrest/postgrest", false, 3000, false),
            ("mongo-express", false, 8081, false),
            ("php:8-fpm", false, 9000, false),
            ("shop/vite", false, 5173, false),
            ("shop/django", false, 8000, false),
            ("solr:9", false, 8983, true),
            // From cookiecutter/cookiecutter-django and laravel/sail.
            ("axllent/mailpit", false, 8025, true),
            ("shop_local_flower", false, 5555, false),
            ("sail-8.4/app", false, 80, false),
            ("mysql/mysql-server:8.0", false, 3306, true),
        ] {
            assert_eq!(is_inner_port(image, writes_database, port), expected, "{image} {port}");
        }
    }
}
