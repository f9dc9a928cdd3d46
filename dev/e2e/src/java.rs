//! Kafka's own command-line tools, downloaded once from Maven Central.

use crate::node::ConfigFile;
use crate::process::{Finished, run};
use crate::{cache, skip};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The Kafka release whose tools are used.
pub const KAFKA_VERSION: &str = "4.4.0";
/// The previous Kafka release, whose data directories Klamm must also open.
pub const PREVIOUS_KAFKA_VERSION: &str = "4.3.1";
/// The oldest Kafka release whose nodes Klamm can replace in place.
pub const OLDEST_KAFKA_VERSION: &str = "3.9.1";
const AVRO_VERSION: &str = "1.12.1";
const DEBEZIUM_VERSION: &str = "3.7.1.Final";
const ICEBERG_VERSION: &str = "1.12.0";

/// Long enough for a tool's JVM to start on a machine that is busy with other tests.
const TOOL_TIMEOUT: Duration = Duration::from_secs(90);
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);

/// Kafka's tools, ready to run.
#[derive(Clone, Debug)]
pub struct Tools {
    java: PathBuf,
    home: PathBuf,
}

impl Tools {
    /// Returns the tools. If Java or Maven is missing, reports the test `name` as skipped and returns `None`.
    ///
    /// # Panics
    /// Panics if the jars cannot be downloaded, or if a program is missing and `CI=true` is set.
    pub fn require(name: &str) -> Option<Self> {
        Self::require_version(name, KAFKA_VERSION)
    }

    /// Like [`Tools::require`], but for the given Kafka release.
    ///
    /// # Panics
    /// Panics under the same conditions as [`Tools::require`].
    pub fn require_version(name: &str, version: &str) -> Option<Self> {
        let java = skip::require(name, "java")?;
        let home = cache::folder().join(format!("kafka-{version}"));
        cache::fill_once(&home, || skip::require(name, "mvn").map(|mvn| fetch(&mvn, &home, version)))?;
        let tools = Self { java, home };
        // The older release runs too rarely for a class archive to pay off.
        if version == KAFKA_VERSION {
            cache::fill_once(&tools.class_archive(), || {
                tools.create_class_archive();
                Some(())
            });
        }
        Some(tools)
    }

    /// Returns a class path with the jars of Kafka and Apache Avro, or `None` if the test is skipped.
    ///
    /// # Panics
    /// Panics under the same conditions as [`Tools::require`].
    pub fn class_path_with_avro(&self, name: &str) -> Option<String> {
        self.class_path_with(name, "org.apache.avro", "avro", AVRO_VERSION)
    }

    /// Returns a class path with the jars of Kafka and Kafka Streams, or `None` if the test is skipped. It
    /// supports only in-memory state stores.
    ///
    /// # Panics
    /// Panics under the same conditions as [`Tools::require`].
    pub fn class_path_with_streams(&self, name: &str) -> Option<String> {
        self.class_path_with(name, "org.apache.kafka", "kafka-streams", KAFKA_VERSION)
    }

    /// Returns the directory with Kafka's jars, which include Kafka Connect.
    #[must_use]
    pub fn libs(&self) -> PathBuf {
        self.home.join("libs")
    }

    /// Returns a directory with the jars of Kafka Streams, RocksDB and the clients, or `None` if the test is skipped.
    ///
    /// # Panics
    /// Panics under the same conditions as [`Tools::require`].
    pub fn streams_libs(&self, name: &str) -> Option<PathBuf> {
        let home = cache::folder().join(format!("streams-{KAFKA_VERSION}"));
        cache::fill_once(&home, || {
            let streams = ("org.apache.kafka", "kafka-streams", KAFKA_VERSION);
            download(&skip::require(name, "mvn")?, &home, &[streams], &["-DoutputDirectory=libs"]);
            Some(())
        })?;
        Some(home.join("libs"))
    }

    /// Returns a plugin path for Kafka Connect with Debezium's connector for PostgreSQL, or `None` if the test is
    /// skipped.
    ///
    /// # Panics
    /// Panics under the same conditions as [`Tools::require`].
    pub fn debezium_plugins(&self, name: &str) -> Option<PathBuf> {
        let home = cache::folder().join(format!("debezium-{DEBEZIUM_VERSION}"));
        cache::fill_once(&home, || {
            let connector = ("io.debezium", "debezium-connector-postgres", DEBEZIUM_VERSION);
            let options =
                ["-DoutputDirectory=plugins/debezium", "-DexcludeGroupIds=org.apache.kafka,org.slf4j"];
            download(&skip::require(name, "mvn")?, &home, &[connector], &options);
            Some(())
        })?;
        Some(home.join("plugins"))
    }

    /// Returns the directory with the jars that read an Iceberg table, or `None` if the test is skipped.
    ///
    /// # Panics
    /// Panics under the same conditions as [`Tools::require`].
    pub fn iceberg_libs(name: &str) -> Option<PathBuf> {
        let home = cache::folder().join(format!("iceberg-{ICEBERG_VERSION}"));
        cache::fill_once(&home, || {
            let artifacts = [
                ("org.apache.iceberg", "iceberg-data", ICEBERG_VERSION),
                ("org.apache.iceberg", "iceberg-parquet", ICEBERG_VERSION),
                ("org.apache.hadoop", "hadoop-client-runtime", "3.5.0"),
            ];
            download(&skip::require(name, "mvn")?, &home, &artifacts, &["-DoutputDirectory=libs"]);
            Some(())
        })?;
        Some(home.join("libs"))
    }

    /// Returns the agent of the Prometheus JMX exporter, or `None` if the test is skipped.
    ///
    /// # Panics
    /// Panics under the same conditions as [`Tools::require`].
    pub fn jmx_exporter(&self, name: &str) -> Option<PathBuf> {
        self.jar(name, "io.prometheus.jmx", "jmx_prometheus_javaagent", "1.0.1")
    }

    fn class_path_with(&self, name: &str, group: &str, artifact: &str, version: &str) -> Option<String> {
        let jar = self.jar(name, group, artifact, version)?;
        Some(format!("{}/libs/*:{}", self.home.display(), jar.display()))
    }

    fn jar(&self, name: &str, group: &str, artifact: &str, version: &str) -> Option<PathBuf> {
        let jar = self.home.join(format!("{artifact}-{version}.jar"));
        cache::fill_once(&jar, || {
            // Maven would keep a partial file from an interrupted download.
            let _ = std::fs::remove_file(&jar);
            let mut mvn = Command::new(skip::require(name, "mvn")?);
            mvn.args(["-q", "-B", "dependency:copy", "-DoutputDirectory=."]).current_dir(&self.home);
            run(mvn.arg(format!("-Dartifact={group}:{artifact}:{version}")), b"", FETCH_TIMEOUT).success();
            Some(())
        })?;
        Some(jar)
    }

    /// Returns a shell script that runs `class`, as the corresponding script in Kafka's distribution does.
    pub fn script(&self, class: &str) -> String {
        let options: Vec<String> = self.options().iter().map(|option| format!("'{option}'")).collect();
        format!("#!/bin/sh\nexec '{}' {} {class} \"$@\"\n", self.java.display(), options.join(" "))
    }

    /// Builds the command that runs the main class `class`, without starting it.
    pub fn command(&self, class: &str) -> Command {
        let mut command = Command::new(&self.java);
        command.args(self.options()).arg(class);
        command
    }

    /// Runs the main class `class` to completion.
    ///
    /// # Panics
    /// Panics if the process does not exit in time.
    pub fn run(&self, class: &str, arguments: &[&str], stdin: &[u8]) -> Finished {
        run(self.command(class).args(arguments), stdin, TOOL_TIMEOUT)
    }

    /// Returns the options for a small JVM that starts quickly, because a dozen JVMs share two cores.
    fn options(&self) -> Vec<String> {
        let home = self.home.display();
        // The JVM ignores an archive that is missing or comes from another Java version. Suppress its warning
        // about that.
        let fixed =
            ["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xshare:auto", "-Xlog:cds*=off"];
        let mut options: Vec<String> = fixed.map(str::to_owned).into();
        if self.class_archive().exists() {
            options.push(format!("-XX:SharedArchiveFile={}", self.class_archive().display()));
        }
        options.push(format!("-Dlog4j2.configurationFile={home}/log4j2.yaml"));
        options.extend(["-cp".to_owned(), format!("{home}/libs/*")]);
        options
    }

    /// Returns the path of the archive of Kafka's parsed and verified classes, which saves each JVM much of
    /// its startup time.
    fn class_archive(&self) -> PathBuf {
        self.home.join("classes.jsa")
    }

    /// Runs a broker and its clients in one JVM, which archives the loaded classes when it exits.
    fn create_class_archive(&self) {
        let _ = std::fs::remove_file(self.class_archive());
        let folder = crate::node::temp_dir();
        let settings = [("group.initial.rebalance.delay.ms", "0")];
        let config = ConfigFile::new(folder.path(), &settings);
        let source = folder.path().join("Warmup.java");
        std::fs::write(&source, include_str!("Warmup.java")).expect("write Warmup.java");
        let mut java = Command::new(&self.java);
        java.args(self.options()).arg(format!("-XX:ArchiveClassesAtExit={}", self.class_archive().display()));
        java.arg(source).arg(folder.path().join("server.properties")).arg(config.bootstrap());
        run(&mut java, b"", FETCH_TIMEOUT).success();
    }
}

/// Downloads Kafka's jars into `home/libs`.
fn fetch(mvn: &Path, home: &Path, version: &str) {
    let artifacts = [
        ("org.apache.kafka", "kafka_2.13", version),
        ("org.apache.kafka", "kafka-tools", version),
        ("org.apache.logging.log4j", "log4j-slf4j-impl", "2.25.3"),
        ("org.apache.logging.log4j", "log4j-core", "2.25.3"),
    ];
    download(mvn, home, &artifacts, &["-DoutputDirectory=libs"]);
    let log = "Configuration:\n  Appenders:\n    Console: {name: STDERR, target: SYSTEM_ERR}\n  \
               Loggers:\n    Root: {level: WARN, AppenderRef: {ref: STDERR}}\n";
    std::fs::write(home.join("log4j2.yaml"), log).expect("write log4j2.yaml");
}

/// Downloads artifacts with their dependencies into `home`, replacing whatever an interrupted download has left. Each
/// artifact is a group, a name and a version.
fn download(mvn: &Path, home: &Path, artifacts: &[(&str, &str, &str)], options: &[&str]) {
    let _ = std::fs::remove_dir_all(home);
    std::fs::create_dir_all(home).expect("create a folder for the jars");
    let dependencies = artifacts.iter().map(|(group, name, version)| {
        format!(
            "<dependency><groupId>{group}</groupId><artifactId>{name}</artifactId><version>{version}</version></dependency>"
        )
    });
    let pom = format!(
        "<project xmlns=\"http://maven.apache.org/POM/4.0.0\"><modelVersion>4.0.0</modelVersion>\
         <groupId>test</groupId><artifactId>tools</artifactId><version>1</version><dependencies>{}</dependencies></project>",
        dependencies.collect::<String>(),
    );
    std::fs::write(home.join("pom.xml"), pom).expect("write pom.xml");
    let mut command = Command::new(mvn);
    command.args(["-q", "-B", "dependency:copy-dependencies", "-DincludeScope=runtime"]).args(options);
    run(command.current_dir(home), b"", FETCH_TIMEOUT).success();
}
