import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.protobuf.ByteString;
import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.api.KVGrpc;
import io.etcd.jetcd.api.PutRequest;
import io.etcd.jetcd.api.RangeRequest;
import io.etcd.jetcd.api.RangeResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchResponse;
import io.grpc.ManagedChannel;
import io.grpc.okhttp.OkHttpChannelBuilder;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

/** Uses an etcd as Java programs do: through jetcd, and over the HTTP/2 of OkHttp. The argument is HOST:PORT. */
public final class Clients {
    public static void main(String[] args) throws Exception {
        jetcd(args[0]);
        okhttp(args[0]);
        System.exit(0);
    }

    private static void jetcd(String endpoint) throws Exception {
        try (Client client = Client.builder().endpoints("http://" + endpoint).build()) {
            KV kv = client.getKVClient();
            ByteSequence key = bytes("java/key");
            BlockingQueue<WatchResponse> events = new LinkedBlockingQueue<>();
            // With a start revision the watch sees the put even if it is created after it.
            long next = kv.get(key).get().getHeader().getRevision() + 1;
            client.getWatchClient().watch(key, WatchOption.newBuilder().withRevision(next).build(), events::add);
            kv.put(key, bytes("one")).get();
            check("a watch sees a put", events.poll(10, SECONDS).getEvents().get(0).getKeyValue().getValue().equals(bytes("one")));
            boolean swapped = kv.txn().If(new Cmp(key, Cmp.Op.EQUAL, CmpTarget.value(bytes("one"))))
                    .Then(Op.put(key, bytes("two"), PutOption.DEFAULT)).commit().get().isSucceeded();
            check("a transaction swaps a value", swapped && kv.get(key).get().getKvs().get(0).getValue().equals(bytes("two")));

            long lease = client.getLeaseClient().grant(10).get().getID();
            check("a lease is renewed", client.getLeaseClient().keepAliveOnce(lease).get().getTTL() == 10);
            ByteSequence lock = client.getLockClient().lock(bytes("java/lock"), lease).get().getKey();
            client.getLockClient().unlock(lock).get();
            ByteSequence election = bytes("java/election");
            var leader = client.getElectionClient().campaign(election, lease, bytes("me")).get().getLeader();
            check("an election has a leader", client.getElectionClient().leader(election).get().getKv().getValue().equals(bytes("me")));
            client.getElectionClient().resign(leader).get();
            client.getLeaseClient().revoke(lease).get();
            check("the status has a size", client.getMaintenanceClient().statusMember("http://" + endpoint).get().getDbSize() > 0);
        }
    }

    /** Reads large responses with many concurrent calls, because OkHttp implements HTTP/2 flow control itself. */
    private static void okhttp(String endpoint) throws Exception {
        ManagedChannel channel = OkHttpChannelBuilder.forTarget(endpoint).usePlaintext().maxInboundMessageSize(64 << 20).build();
        KVGrpc.KVBlockingStub kv = KVGrpc.newBlockingStub(channel).withDeadlineAfter(60, SECONDS);
        ByteString value = ByteString.copyFrom(new byte[100_000]);
        for (int i = 0; i < 100; i++) {
            kv.put(PutRequest.newBuilder().setKey(ByteString.copyFromUtf8("java/large/" + i)).setValue(value).build());
        }
        RangeRequest all = RangeRequest.newBuilder().setKey(ByteString.copyFromUtf8("java/large/"))
                .setRangeEnd(ByteString.copyFromUtf8("java/large0")).build();
        var answers = java.util.stream.IntStream.range(0, 20).parallel().mapToObj(i -> kv.range(all)).toList();
        check("OkHttp reads answers of 10 MB, 20 at once", answers.stream().allMatch(answer -> answer.getKvsCount() == 100));
        channel.shutdownNow();
    }

    private static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    private static void check(String claim, boolean holds) {
        if (!holds) {
            throw new AssertionError("check failed: " + claim);
        }
        System.out.println("ok: " + claim);
    }
}
