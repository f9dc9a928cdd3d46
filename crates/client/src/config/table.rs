//! The definition of every property: which clients read it, its valid values and its default.
//!
//! Each default is Kafka's, unless a comment explains why it differs.

use self::Kind::{Classes, Flag, Number, OneOf, Text};

/// The kind of client that reads a property.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Every client.
    Any,
    Producer,
    Consumer,
}

#[derive(Clone, Copy)]
pub(super) enum Kind {
    Text,
    Flag,
    Number(i64, i64),
    /// One of these values, compared without regard to case.
    OneOf(&'static [&'static str]),
    /// A list of names. The Java class that corresponds to a name is also accepted.
    Classes(&'static [(&'static str, &'static str)]),
}

/// The key, kind and default of a property. An empty default means that there is none.
pub(super) type Definition = (&'static str, Kind, &'static str);

const INT_MAX: i64 = i32::MAX as i64;
const COUNT: Kind = Number(0, INT_MAX);
const POSITIVE: Kind = Number(1, INT_MAX);
const LONG: Kind = Number(0, i64::MAX);

pub(super) const TABLE: [(Role, &[Definition]); 3] =
    [(Role::Any, COMMON), (Role::Producer, PRODUCER), (Role::Consumer, CONSUMER)];

const COMMON: &[Definition] = &[
    ("bootstrap.servers", Text, ""),
    ("bootstrap.controllers", Text, ""),
    ("client.id", Text, "klamm"),
    ("request.timeout.ms", POSITIVE, "30000"),
    ("default.api.timeout.ms", COUNT, "60000"),
    ("klamm.connect.wait.ms", LONG, "0"),
    ("retry.backoff.ms", LONG, "100"),
    ("retry.backoff.max.ms", LONG, "1000"),
    ("reconnect.backoff.ms", LONG, "50"),
    ("reconnect.backoff.max.ms", LONG, "1000"),
    ("socket.connection.setup.timeout.ms", LONG, "10000"),
    ("socket.connection.setup.timeout.max.ms", LONG, "30000"),
    ("connections.max.idle.ms", Number(-1, i64::MAX), "540000"),
    // The Java client's defaults of 128 KiB and 64 KiB would disable the kernel's automatic tuning.
    ("send.buffer.bytes", Number(-1, INT_MAX), "-1"),
    ("receive.buffer.bytes", Number(-1, INT_MAX), "-1"),
    ("metadata.max.age.ms", LONG, "300000"),
    ("metadata.recovery.strategy", OneOf(&["rebootstrap", "none"]), "rebootstrap"),
    ("metadata.recovery.rebootstrap.trigger.ms", LONG, "300000"),
    ("allow.auto.create.topics", Flag, "true"),
    // These two come from librdkafka. The Java client keeps waiting for a topic that does not exist, and
    // trusts any response length.
    ("topic.metadata.propagation.max.ms", COUNT, "10000"),
    ("receive.message.max.bytes", Number(1000, INT_MAX), "268435456"),
    ("client.dns.lookup", OneOf(&["use_all_dns_ips"]), "use_all_dns_ips"),
    ("security.protocol", OneOf(&["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"]), "PLAINTEXT"),
    ("ssl.truststore.location", Text, ""),
    ("ssl.truststore.password", Text, ""),
    ("ssl.truststore.certificates", Text, ""),
    ("ssl.truststore.type", STORE_TYPES, ""),
    ("ssl.keystore.location", Text, ""),
    ("ssl.keystore.password", Text, ""),
    ("ssl.keystore.key", Text, ""),
    ("ssl.keystore.certificate.chain", Text, ""),
    ("ssl.keystore.type", STORE_TYPES, ""),
    ("ssl.key.password", Text, ""),
    ("ssl.key.location", Text, ""),
    ("ssl.certificate.location", Text, ""),
    ("ssl.protocol", OneOf(&["TLSv1.3", "TLSv1.2", "TLS", "SSL"]), "TLSv1.3"),
    ("ssl.enabled.protocols", Text, "TLSv1.2,TLSv1.3"),
    ("ssl.cipher.suites", Text, ""),
    ("ssl.endpoint.identification.algorithm", OneOf(&["https", "none", ""]), "https"),
    ("sasl.mechanism", Text, ""),
    ("sasl.jaas.config", Text, ""),
    ("sasl.username", Text, ""),
    ("sasl.password", Text, ""),
    ("sasl.login.callback.handler.class", Classes(&[("oidc", "OAuthBearerLoginCallbackHandler")]), ""),
    ("sasl.oauthbearer.token.endpoint.url", Text, ""),
    ("sasl.oauthbearer.client.credentials.client.id", Text, ""),
    ("sasl.oauthbearer.client.credentials.client.secret", Text, ""),
    ("sasl.oauthbearer.scope", Text, ""),
];

/// The client detects a store's format from its content. The type property only serves to reject unsupported
/// formats.
const STORE_TYPES: Kind = OneOf(&["JKS", "PKCS12", "PEM"]);

const PRODUCER: &[Definition] = &[
    ("acks", OneOf(&["all", "-1", "0", "1"]), "all"),
    ("enable.idempotence", Flag, "true"),
    ("retries", COUNT, "2147483647"),
    ("max.in.flight.requests.per.connection", POSITIVE, "5"),
    ("batch.size", COUNT, "16384"),
    ("linger.ms", COUNT, "5"),
    ("buffer.memory", LONG, "33554432"),
    ("max.request.size", COUNT, "1048576"),
    ("max.block.ms", LONG, "60000"),
    ("delivery.timeout.ms", COUNT, "120000"),
    ("metadata.max.idle.ms", Number(5000, i64::MAX), "300000"),
    ("compression.type", OneOf(&["none", "gzip", "snappy", "lz4", "zstd"]), "none"),
    ("compression.gzip.level", Number(-1, 9), "-1"),
    ("compression.lz4.level", Number(1, 17), "9"),
    ("compression.zstd.level", Number(-131_072, 22), "3"),
    (
        "partitioner.class",
        Classes(&[
            ("murmur2_random", "DefaultPartitioner"),
            ("random", "UniformStickyPartitioner"),
            ("roundrobin", "RoundRobinPartitioner"),
            ("murmur2", ""),
            ("consistent_random", ""),
            ("consistent", ""),
            ("fnv1a_random", ""),
            ("fnv1a", ""),
        ]),
        "murmur2_random",
    ),
    ("partitioner.ignore.keys", Flag, "false"),
    ("partitioner.adaptive.partitioning.enable", Flag, "true"),
    ("transactional.id", Text, ""),
    ("transaction.timeout.ms", POSITIVE, "60000"),
];

const CONSUMER: &[Definition] = &[
    ("group.id", Text, ""),
    ("group.instance.id", Text, ""),
    ("group.protocol", OneOf(&["classic", "consumer"]), "classic"),
    ("group.remote.assignor", Text, ""),
    (
        "partition.assignment.strategy",
        Classes(&[
            ("range", "RangeAssignor"),
            ("roundrobin", "RoundRobinAssignor"),
            ("sticky", "StickyAssignor"),
            ("cooperative-sticky", "CooperativeStickyAssignor"),
        ]),
        "range,cooperative-sticky",
    ),
    ("session.timeout.ms", POSITIVE, "45000"),
    ("heartbeat.interval.ms", POSITIVE, "3000"),
    ("max.poll.interval.ms", POSITIVE, "300000"),
    ("max.poll.records", POSITIVE, "500"),
    ("enable.auto.commit", Flag, "true"),
    ("auto.commit.interval.ms", COUNT, "5000"),
    ("auto.offset.reset", Text, "latest"),
    ("isolation.level", OneOf(&["read_uncommitted", "read_committed"]), "read_uncommitted"),
    ("check.crcs", Flag, "true"),
    ("exclude.internal.topics", Flag, "true"),
    ("client.rack", Text, ""),
    ("fetch.min.bytes", COUNT, "1"),
    ("fetch.max.wait.ms", COUNT, "500"),
    ("fetch.max.bytes", COUNT, "52428800"),
    ("max.partition.fetch.bytes", COUNT, "1048576"),
    ("klamm.fetch.buffer.bytes", POSITIVE, "67108864"),
    ("share.acknowledgement.mode", OneOf(&["implicit", "explicit"]), "implicit"),
    ("share.acquire.mode", OneOf(&["batch_optimized", "record_limit"]), "batch_optimized"),
    ("klamm.share.auto.renew", Flag, "false"),
];

/// Maps librdkafka's property names to the equivalent Java names.
pub(super) const ALIASES: &[(&str, &str)] = &[
    ("metadata.broker.list", "bootstrap.servers"),
    ("message.timeout.ms", "delivery.timeout.ms"),
    ("message.max.bytes", "max.request.size"),
    ("message.send.max.retries", "retries"),
    ("max.in.flight", "max.in.flight.requests.per.connection"),
    ("request.required.acks", "acks"),
    ("queue.buffering.max.ms", "linger.ms"),
    ("compression.codec", "compression.type"),
    ("partitioner", "partitioner.class"),
    ("fetch.wait.max.ms", "fetch.max.wait.ms"),
    ("fetch.message.max.bytes", "max.partition.fetch.bytes"),
    ("ssl.ca.location", "ssl.truststore.location"),
    ("ssl.ca.pem", "ssl.truststore.certificates"),
    ("ssl.key.pem", "ssl.keystore.key"),
    ("ssl.certificate.pem", "ssl.keystore.certificate.chain"),
    ("sasl.mechanisms", "sasl.mechanism"),
    ("sasl.oauthbearer.client.id", "sasl.oauthbearer.client.credentials.client.id"),
    ("sasl.oauthbearer.client.secret", "sasl.oauthbearer.client.credentials.client.secret"),
];

/// Keys whose values name Java classes.
///
/// Each entry has the key, the kind of client that would load the class, and the package whose classes are
/// accepted because this client already does their job.
pub(super) const CLASS_KEYS: &[(&str, Role, &str)] = &[
    ("key.serializer", Role::Producer, SERIALIZATION),
    ("value.serializer", Role::Producer, SERIALIZATION),
    ("key.deserializer", Role::Consumer, SERIALIZATION),
    ("value.deserializer", Role::Consumer, SERIALIZATION),
    ("interceptor.classes", Role::Any, "org.apache.kafka."),
    ("sasl.client.callback.handler.class", Role::Any, "org.apache.kafka."),
    ("ssl.engine.factory.class", Role::Any, "org.apache.kafka."),
];
const SERIALIZATION: &str = "org.apache.kafka.common.serialization.";
