package klamm;

import java.io.IOException;
import java.util.Collection;
import java.util.HashMap;
import java.util.Map;
import java.util.OptionalInt;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Collectors;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.common.requests.DescribeQuorumRequest;
import org.apache.kafka.common.requests.DescribeQuorumResponse;
import org.apache.kafka.controller.ResultOrError;
import org.apache.kafka.raft.LeaderAndEpoch;
import org.apache.kafka.raft.LogOffsetMetadata;

/** Controller, MetadataLoader, and KafkaRaftManager with its log and client. */
record QuorumView(Node node) {
    QuorumView raftLog() { return this; }
    QuorumView client() { return this; }

    LogOffsetMetadata endOffset() throws Exception {
        awaitMetrics();
        return new LogOffsetMetadata(node.metrics.metadataOffset() + 1);
    }

    /** Tests wait for this offset on all brokers, and must not wait for a stopped one. */
    long lastAppliedOffset() {
        return node.isAlive() ? node.metrics.metadataOffset() : Long.MAX_VALUE;
    }

    boolean isActive() throws IOException {
        return node.isAlive() && leaderAndEpoch().isLeader(node.id);
    }

    LeaderAndEpoch leaderAndEpoch() throws IOException {
        var request = DescribeQuorumRequest.singletonRequest(new TopicPartition("__cluster_metadata", 0));
        var response = (DescribeQuorumResponse) node.send(new DescribeQuorumRequest.Builder(request));
        return response.data().topics().stream()
            .map(topic -> topic.partitions().get(0))
            .filter(quorum -> quorum.errorCode() == Errors.NONE.code())
            .map(quorum -> new LeaderAndEpoch(OptionalInt.of(quorum.leaderId()), quorum.leaderEpoch()))
            .findAny()
            .orElse(LeaderAndEpoch.UNKNOWN);
    }

    CompletableFuture<Map<String, Uuid>> findAllTopicIds() throws Exception {
        awaitMetrics();
        return CompletableFuture.completedFuture(new HashMap<>(node.metadata.image().topics().topicNameToIdView()));
    }

    CompletableFuture<Map<String, ResultOrError<Uuid>>> findTopicIds(Object context, Collection<String> names)
        throws Exception {
        return findAllTopicIds().thenApply(ids ->
            names.stream().collect(Collectors.toMap(name -> name, name -> ResultOrError.of(ids.get(name)))));
    }

    CompletableFuture<Void> waitForReadyBrokers(int count) throws Exception {
        if (!Polling.await(Node.PATIENCE, () -> readyBrokerCount() >= count)) {
            throw new IllegalStateException("fewer than " + count + " brokers are ready");
        }
        return CompletableFuture.completedFuture(null);
    }

    /** A controller answers requests before it serves the metric that says how much of its log it has applied. */
    private void awaitMetrics() throws Exception {
        if (!Polling.await(Node.PATIENCE, () -> lastAppliedOffset() >= 0)) {
            throw new IllegalStateException("node " + node.id + " does not serve klamm_metadata_offset; see its log");
        }
    }

    private long readyBrokerCount() {
        return node.metadata.image().cluster().brokers().values().stream().filter(broker -> !broker.fenced()).count();
    }
}
