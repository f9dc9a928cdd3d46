package klamm;

import java.io.StringReader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Properties;
import java.util.stream.Collectors;
import org.apache.kafka.common.config.types.Password;
import org.apache.kafka.common.utils.Time;

/** Translates the settings of a Kafka node. Whatever is not mentioned here reaches Klamm unchanged. */
record Settings(Node node, Properties values) {
    static Properties of(Node node) throws Exception {
        var settings = new Settings(node, new Properties());
        node.config.props().forEach((key, value) -> {
            if (value != null) {
                settings.values.put(key, text(value));
            }
        });

        settings.setAddresses();
        settings.setDirectories();
        settings.setKlammDefaults();
        settings.replacePlugIns();
        settings.excludeWhatNeedsJava();
        settings.values.load(new StringReader(System.getProperty("klamm.settings")));
        return settings.values;
    }

    private void setAddresses() throws Exception {
        for (String key : List.of("listeners", "advertised.listeners")) {
            List<String> bound = new ArrayList<>();
            for (String listener : list(key)) {
                bound.add(node.listeners.withPort(listener));
            }
            values.replace(key, text(bound));
        }

        if (values.getProperty("controller.quorum.voters", "").endsWith(":0")) {
            var voters = node.shared.controllerQuorumVotersFuture().get().entrySet().stream()
                .map(voter -> voter.getKey() + "@localhost:" + voter.getValue().getPort());
            values.put("controller.quorum.voters", text(voters.toList()));
        }
    }

    private void setDirectories() {
        values.replace("log.dirs", text(new LogsView(node).liveLogDirs()));
        if (!values.containsKey("log.dir")) {
            values.putIfAbsent("log.dirs", node.config.metadataLogDir());
        }
    }

    private void setKlammDefaults() {
        values.put("klamm.http.listener", "127.0.0.1:" + node.httpPort);
        // Otherwise, a secured node hides the names of users and clients from NodeMetrics.
        values.put("klamm.console.anonymous", "lag");
        values.put("klamm.registry.listener", "");
        values.put("klamm.lag.interval.ms", "0");
        values.put("klamm.standalone", String.valueOf(node.isStandalone()));
        // Kafka accepts unsigned tokens by default.
        values.put("klamm.sasl.oauthbearer.allow.unsigned", "true");
    }

    private void replacePlugIns() throws Exception {
        // Without a persister, Kafka needs no state topic, so the test has not made one fit its cluster.
        if ("".equals(values.remove("group.share.persister.class.name"))) {
            for (String key : List.of("replication.factor", "min.isr", "num.partitions")) {
                values.putIfAbsent("share.coordinator.state.topic." + key, "1");
            }
        }

        values.remove("remote.log.metadata.manager.class.name");
        boolean hasStore = values.remove("remote.log.storage.manager.class.name") != null;
        if (hasStore && node.config.getBoolean("remote.log.storage.system.enable")) {
            Path store = Path.of(System.getProperty("java.io.tmpdir"), "remote-" + node.shared.clusterId());
            values.put("klamm.remote.storage.url", "file://" + Files.createDirectories(store));
        }

        if (Classes.isFromTests(values.getProperty("principal.builder.class", ""))) {
            Relay.replacePrincipalBuilder(node, values);
        }
    }

    private void excludeWhatNeedsJava() {
        for (String key : values.stringPropertyNames()) {
            if (list(key).stream().noneMatch(Classes::isFromTests)) {
                continue;
            }
            if (!key.endsWith("reporters")) {
                throw Applicability.exclude("needs a Java plug-in in " + key);
            }
            // A metrics reporter only watches. The tests that consult one are in not-applicable.txt.
            values.remove(key);
        }

        if (node.shared.time() != Time.SYSTEM) {
            throw Applicability.exclude("sets the broker's clock");
        }
    }

    private List<String> list(String key) {
        return Arrays.stream(values.getProperty(key, "").split(" *, *")).filter(item -> !item.isEmpty()).toList();
    }

    private static String text(Object value) {
        if (value instanceof Collection<?> items) {
            return items.stream().map(Settings::text).collect(Collectors.joining(","));
        }
        if (value instanceof Password password) {
            return password.value();
        }
        return value instanceof Class<?> type ? type.getName() : value.toString();
    }
}
