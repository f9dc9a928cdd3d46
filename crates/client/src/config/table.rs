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

pub(super) struct Definition {
    pub(super) key: Key,
    pub(super) name: &'static str,
    pub(super) role: Role,
    pub(super) kind: Kind,
    /// Empty if the property has no default.
    pub(super) default: &'static str,
}

const INT_MAX: i64 = i32::MAX as i64;
const COUNT: Kind = Number(0, INT_MAX);
const POSITIVE: Kind = Number(1, INT_MAX);
const LONG: Kind = Number(0, i64::MAX);

/// The client detects a store's format from its content. The type property only serves to reject unsupported
/// formats.
const STORE_TYPES: Kind = OneOf(&["JKS", "PKCS12", "PEM"]);

/// Defines [`Key`] and [`TABLE`] from one list, so that every key has a definition.
macro_rules! define_properties {
    ($(#[role($role:ident)] $($key:ident = ($name:literal, $kind:expr, $default:literal $(,)?),)*)*) => {
        /// A property that the client reads.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[allow(clippy::enum_variant_names, reason = "the variants have the names of Kafka's properties")]
        pub(crate) enum Key {
            $($($key,)*)*
        }

        /// The definitions, in the order of the variants of [`Key`].
        pub(super) static TABLE: &[Definition] = &[$($(
            Definition { key: Key::$key, name: $name, role: Role::$role, kind: $kind, default: $default },
        )*)*];
    };
}

define_properties! {
    #[role(Any)]
    BootstrapServers = ("bootstrap.servers", Text, ""),
    BootstrapControllers = ("bootstrap.controllers", Text, ""),
    ClientId = ("client.id", Text, "klamm"),
    RequestTimeoutMs = ("request.timeout.ms", POSITIVE, "30000"),
    DefaultApiTimeoutMs = ("default.api.timeout.ms", COUNT, "60000"),
    KlammConnectWaitMs = ("klamm.connect.wait.ms", LONG, "0"),
    RetryBackoffMs = ("retry.backoff.ms", LONG, "100"),
    RetryBackoffMaxMs = ("retry.backoff.max.ms", LONG, "1000"),
    ReconnectBackoffMs = ("reconnect.backoff.ms", LONG, "50"),
    ReconnectBackoffMaxMs = ("reconnect.backoff.max.ms", LONG, "1000"),
    SocketConnectionSetupTimeoutMs = ("socket.connection.setup.timeout.ms", LONG, "10000"),
    SocketConnectionSetupTimeoutMaxMs = ("socket.connection.setup.timeout.max.ms", LONG, "30000"),
    ConnectionsMaxIdleMs = ("connections.max.idle.ms", Number(-1, i64::MAX), "540000"),
    // The Java client's defaults of 128 KiB and 64 KiB would disable the kernel's automatic tuning.
    SendBufferBytes = ("send.buffer.bytes", Number(-1, INT_MAX), "-1"),
    ReceiveBufferBytes = ("receive.buffer.bytes", Number(-1, INT_MAX), "-1"),
    MetadataMaxAgeMs = ("metadata.max.age.ms", LONG, "300000"),
    MetadataRecoveryStrategy = ("metadata.recovery.strategy", OneOf(&["rebootstrap", "none"]), "rebootstrap"),
    MetadataRecoveryRebootstrapTriggerMs = ("metadata.recovery.rebootstrap.trigger.ms", LONG, "300000"),
    AllowAutoCreateTopics = ("allow.auto.create.topics", Flag, "true"),
    // These two come from librdkafka. The Java client keeps waiting for a topic that does not exist, and
    // trusts any response length.
    TopicMetadataPropagationMaxMs = ("topic.metadata.propagation.max.ms", COUNT, "10000"),
    ReceiveMessageMaxBytes = ("receive.message.max.bytes", Number(1000, INT_MAX), "268435456"),
    ClientDnsLookup = ("client.dns.lookup", OneOf(&["use_all_dns_ips"]), "use_all_dns_ips"),
    SecurityProtocol =
        ("security.protocol", OneOf(&["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"]), "PLAINTEXT"),
    SslTruststoreLocation = ("ssl.truststore.location", Text, ""),
    SslTruststorePassword = ("ssl.truststore.password", Text, ""),
    SslTruststoreCertificates = ("ssl.truststore.certificates", Text, ""),
    SslTruststoreType = ("ssl.truststore.type", STORE_TYPES, ""),
    SslKeystoreLocation = ("ssl.keystore.location", Text, ""),
    SslKeystorePassword = ("ssl.keystore.password", Text, ""),
    SslKeystoreKey = ("ssl.keystore.key", Text, ""),
    SslKeystoreCertificateChain = ("ssl.keystore.certificate.chain", Text, ""),
    SslKeystoreType = ("ssl.keystore.type", STORE_TYPES, ""),
    SslKeyPassword = ("ssl.key.password", Text, ""),
    SslKeyLocation = ("ssl.key.location", Text, ""),
    SslCertificateLocation = ("ssl.certificate.location", Text, ""),
    SslProtocol = ("ssl.protocol", OneOf(&["TLSv1.3", "TLSv1.2", "TLS", "SSL"]), "TLSv1.3"),
    SslEnabledProtocols = ("ssl.enabled.protocols", Text, "TLSv1.2,TLSv1.3"),
    SslCipherSuites = ("ssl.cipher.suites", Text, ""),
    SslEndpointIdentificationAlgorithm =
        ("ssl.endpoint.identification.algorithm", OneOf(&["https", "none", ""]), "https"),
    SaslMechanism = ("sasl.mechanism", Text, ""),
    SaslJaasConfig = ("sasl.jaas.config", Text, ""),
    SaslUsername = ("sasl.username", Text, ""),
    SaslPassword = ("sasl.password", Text, ""),
    SaslLoginCallbackHandlerClass = (
        "sasl.login.callback.handler.class",
        Classes(&[("oidc", "OAuthBearerLoginCallbackHandler"), ("msk-iam", "IAMOAuthBearerLoginCallbackHandler")]),
        "",
    ),
    SaslOauthbearerTokenEndpointUrl = ("sasl.oauthbearer.token.endpoint.url", Text, ""),
    SaslOauthbearerClientCredentialsClientId = ("sasl.oauthbearer.client.credentials.client.id", Text, ""),
    SaslOauthbearerClientCredentialsClientSecret =
        ("sasl.oauthbearer.client.credentials.client.secret", Text, ""),
    SaslLoginRefreshWindowFactor = ("sasl.login.refresh.window.factor", Text, "0.8"),
    SaslOauthbearerScope = ("sasl.oauthbearer.scope", Text, ""),
    SaslOauthbearerHeaderUrlencode = ("sasl.oauthbearer.header.urlencode", Flag, "false"),
    SaslOauthbearerSubClaimName = ("sasl.oauthbearer.sub.claim.name", Text, "sub"),
    SaslOauthbearerExtensions = ("sasl.oauthbearer.extensions", Text, ""),
    SaslOauthbearerJwtRetrieverClass = ("sasl.oauthbearer.jwt.retriever.class", Text, ""),
    SaslOauthbearerGrantType = (
        "sasl.oauthbearer.grant.type",
        OneOf(&["client_credentials", "urn:ietf:params:oauth:grant-type:jwt-bearer"]),
        "client_credentials",
    ),
    SaslOauthbearerAssertionFile = ("sasl.oauthbearer.assertion.file", Text, ""),
    SaslOauthbearerAssertionAlgorithm = ("sasl.oauthbearer.assertion.algorithm", OneOf(&["RS256", "ES256"]), "RS256"),
    SaslOauthbearerAssertionPrivateKeyFile = ("sasl.oauthbearer.assertion.private.key.file", Text, ""),
    SaslOauthbearerAssertionPrivateKeyPem = ("sasl.oauthbearer.assertion.private.key.pem", Text, ""),
    SaslOauthbearerAssertionPrivateKeyPassphrase = ("sasl.oauthbearer.assertion.private.key.passphrase", Text, ""),
    SaslOauthbearerAssertionTemplateFile = ("sasl.oauthbearer.assertion.template.file", Text, ""),
    SaslOauthbearerAssertionClaimAud = ("sasl.oauthbearer.assertion.claim.aud", Text, ""),
    SaslOauthbearerAssertionClaimIss = ("sasl.oauthbearer.assertion.claim.iss", Text, ""),
    SaslOauthbearerAssertionClaimSub = ("sasl.oauthbearer.assertion.claim.sub", Text, ""),
    SaslOauthbearerAssertionClaimExpSeconds = ("sasl.oauthbearer.assertion.claim.exp.seconds", COUNT, "300"),
    SaslOauthbearerAssertionClaimNbfSeconds = ("sasl.oauthbearer.assertion.claim.nbf.seconds", COUNT, "60"),
    SaslOauthbearerAssertionClaimJtiInclude = ("sasl.oauthbearer.assertion.claim.jti.include", Flag, "false"),
    SaslKerberosServiceName = ("sasl.kerberos.service.name", Text, ""),
    SaslKerberosKeytab = ("sasl.kerberos.keytab", Text, ""),
    SaslKerberosPrincipal = ("sasl.kerberos.principal", Text, ""),
    SaslKerberosTicketRenewWindowFactor = ("sasl.kerberos.ticket.renew.window.factor", Text, "0.8"),
    SaslKerberosTicketRenewJitter = ("sasl.kerberos.ticket.renew.jitter", Text, "0.05"),
    SaslKerberosMinTimeBeforeRelogin = ("sasl.kerberos.min.time.before.relogin", LONG, "60000"),
    SaslKerberosKinitCmd = ("sasl.kerberos.kinit.cmd", Text, ""),
    KlammAwsRegion = ("klamm.aws.region", Text, ""),
    KlammAwsCredentials = ("klamm.aws.credentials", OneOf(&["configured", "instance"]), "configured"),

    #[role(Producer)]
    Acks = ("acks", OneOf(&["all", "-1", "0", "1"]), "all"),
    EnableIdempotence = ("enable.idempotence", Flag, "true"),
    Retries = ("retries", COUNT, "2147483647"),
    MaxInFlightRequestsPerConnection = ("max.in.flight.requests.per.connection", POSITIVE, "5"),
    BatchSize = ("batch.size", COUNT, "16384"),
    LingerMs = ("linger.ms", COUNT, "5"),
    BufferMemory = ("buffer.memory", LONG, "33554432"),
    MaxRequestSize = ("max.request.size", COUNT, "1048576"),
    MaxBlockMs = ("max.block.ms", LONG, "60000"),
    DeliveryTimeoutMs = ("delivery.timeout.ms", COUNT, "120000"),
    MetadataMaxIdleMs = ("metadata.max.idle.ms", Number(5000, i64::MAX), "300000"),
    CompressionType = ("compression.type", OneOf(&["none", "gzip", "snappy", "lz4", "zstd"]), "none"),
    CompressionGzipLevel = ("compression.gzip.level", Number(-1, 9), "-1"),
    CompressionLz4Level = ("compression.lz4.level", Number(1, 17), "9"),
    CompressionZstdLevel = ("compression.zstd.level", Number(-131_072, 22), "3"),
    PartitionerClass = (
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
    PartitionerIgnoreKeys = ("partitioner.ignore.keys", Flag, "false"),
    PartitionerAdaptivePartitioningEnable = ("partitioner.adaptive.partitioning.enable", Flag, "true"),
    TransactionalId = ("transactional.id", Text, ""),
    TransactionTimeoutMs = ("transaction.timeout.ms", POSITIVE, "60000"),

    #[role(Consumer)]
    GroupId = ("group.id", Text, ""),
    GroupInstanceId = ("group.instance.id", Text, ""),
    GroupProtocol = ("group.protocol", OneOf(&["classic", "consumer"]), "classic"),
    GroupRemoteAssignor = ("group.remote.assignor", Text, ""),
    PartitionAssignmentStrategy = (
        "partition.assignment.strategy",
        Classes(&[
            ("range", "RangeAssignor"),
            ("roundrobin", "RoundRobinAssignor"),
            ("sticky", "StickyAssignor"),
            ("cooperative-sticky", "CooperativeStickyAssignor"),
        ]),
        "range,cooperative-sticky",
    ),
    SessionTimeoutMs = ("session.timeout.ms", POSITIVE, "45000"),
    HeartbeatIntervalMs = ("heartbeat.interval.ms", POSITIVE, "3000"),
    MaxPollIntervalMs = ("max.poll.interval.ms", POSITIVE, "300000"),
    MaxPollRecords = ("max.poll.records", POSITIVE, "500"),
    EnableAutoCommit = ("enable.auto.commit", Flag, "true"),
    AutoCommitIntervalMs = ("auto.commit.interval.ms", COUNT, "5000"),
    AutoOffsetReset = ("auto.offset.reset", Text, "latest"),
    IsolationLevel = ("isolation.level", OneOf(&["read_uncommitted", "read_committed"]), "read_uncommitted"),
    CheckCrcs = ("check.crcs", Flag, "true"),
    ExcludeInternalTopics = ("exclude.internal.topics", Flag, "true"),
    ClientRack = ("client.rack", Text, ""),
    FetchMinBytes = ("fetch.min.bytes", COUNT, "1"),
    FetchMaxWaitMs = ("fetch.max.wait.ms", COUNT, "500"),
    FetchMaxBytes = ("fetch.max.bytes", COUNT, "52428800"),
    MaxPartitionFetchBytes = ("max.partition.fetch.bytes", COUNT, "1048576"),
    KlammFetchBufferBytes = ("klamm.fetch.buffer.bytes", POSITIVE, "67108864"),
    ShareAcknowledgementMode = ("share.acknowledgement.mode", OneOf(&["implicit", "explicit"]), "implicit"),
    ShareAcquireMode = ("share.acquire.mode", OneOf(&["batch_optimized", "record_limit"]), "batch_optimized"),
    KlammShareAutoRenew = ("klamm.share.auto.renew", Flag, "false"),
}

impl Key {
    /// Returns the name that the property has in Java's client.
    pub(crate) fn name(self) -> &'static str {
        TABLE[self as usize].name
    }

    pub(super) fn default_value(self) -> &'static str {
        TABLE[self as usize].default
    }
}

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
    ("sasl.oauthbearer.assertion.jwt.template.file", "sasl.oauthbearer.assertion.template.file"),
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
/// The package of AWS's callback handlers for MSK.
pub(super) const MSK_PACKAGE: &str = "software.amazon.msk.auth.iam.";
const SERIALIZATION: &str = "org.apache.kafka.common.serialization.";
