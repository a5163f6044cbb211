import com.google.protobuf.ByteString;
import io.grpc.Channel;
import io.grpc.netty.NettyChannelBuilder;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.Map;
import java.util.Random;
import stela.common.Common;
import stela.nameserver.NameserverGrpc;
import stela.nameserver.NameserverOuterClass.CreateTableRequest;
import stela.nameserver.NameserverOuterClass.PartitionRow;
import stela.nameserver.NameserverOuterClass.ReplicaRow;
import stela.nameserver.NameserverOuterClass.ShowTableRequest;
import stela.nameserver.NameserverOuterClass.TableRow;
import stela.tablet.TabletGrpc;
import stela.tablet.TabletOuterClass.Dimension;
import stela.tablet.TabletOuterClass.GetReply;
import stela.tablet.TabletOuterClass.GetRequest;
import stela.tablet.TabletOuterClass.PutReply;
import stela.tablet.TabletOuterClass.PutRequest;
import stela.tablet.TabletOuterClass.Row;
import stela.tablet.TabletOuterClass.Target;

/** A client written from only the protobuf files and README.md. It stores rows and reads them back. */
public class Example {
  private final Channel nameserver;
  private final String table;
  private final Map<String, Channel> tablets = new HashMap<>();
  private TableRow metadata;

  Example(String nameserver, String table) {
    this.nameserver = connect(nameserver);
    this.table = table;
  }

  static Channel connect(String endpoint) {
    return NettyChannelBuilder.forTarget(endpoint).usePlaintext().build();
  }

  public static void main(String[] args) throws InterruptedException {
    Example client = new Example(args[0], "java");
    client.create();
    client.refresh();
    for (int n = 0; n < 100; n++) {
      client.put("key" + n, 1_766_200_000_000L + n, "value" + n);
    }
    for (int n = 0; n < 100; n++) {
      String found = client.get("key" + n);
      if (!found.equals("value" + n)) {
        throw new AssertionError("key" + n + " has " + found);
      }
    }
    System.out.println("100 rows stored and read");
    System.exit(0);
  }

  void create() {
    Common.Index index = Common.Index.newBuilder().setName("key").build();
    Common.Table definition =
        Common.Table.newBuilder().setName(table).setPartitionNum(8).setReplicaNum(3).addIndexes(index).build();
    CreateTableRequest request = CreateTableRequest.newBuilder().setTable(definition).build();
    check(NameserverGrpc.newBlockingStub(nameserver).createTable(request).getStatus());
  }

  /** Fetches the table metadata, which names the leader of each partition. */
  void refresh() {
    ShowTableRequest request = ShowTableRequest.newBuilder().setName(table).build();
    metadata = NameserverGrpc.newBlockingStub(nameserver).showTable(request).getTables(0);
  }

  void put(String key, long time, String value) throws InterruptedException {
    Dimension dimension = Dimension.newBuilder().setKey(ByteString.copyFromUtf8(key)).build();
    Row row =
        Row.newBuilder().setTime(time).addDimensions(dimension).setValue(ByteString.copyFromUtf8(value)).build();
    // A unique session id makes it safe to retry the request until its outcome is known.
    // It is also safe after a split, because the new partition inherits the ids.
    PutRequest.Builder request = PutRequest.newBuilder().addRows(row).setOnce(true).setSession(newSessionId());
    while (true) {
      int pid = partition(key, metadata.getTable());
      PutReply reply = TabletGrpc.newBlockingStub(leader(pid)).put(request.setTarget(target(pid)).build());
      if (!shouldRetry(reply.getStatus())) {
        return;
      }
    }
  }

  String get(String key) throws InterruptedException {
    GetRequest.Builder request = GetRequest.newBuilder().setKey(ByteString.copyFromUtf8(key));
    while (true) {
      int pid = partition(key, metadata.getTable());
      GetReply reply = TabletGrpc.newBlockingStub(leader(pid)).get(request.setTarget(target(pid)).build());
      if (!shouldRetry(reply.getStatus())) {
        return reply.getValue().toStringUtf8();
      }
    }
  }

  Target target(int pid) {
    Common.Table definition = metadata.getTable();
    return Target.newBuilder().setTid(definition.getTid()).setPid(pid).setPartitionNum(definition.getPartitionNum())
        .build();
  }

  static long newSessionId() {
    return new Random().nextLong() | 1;
  }

  Channel leader(int pid) {
    PartitionRow partition = metadata.getPartitions(pid);
    for (ReplicaRow replica : partition.getReplicasList()) {
      if (replica.getLeader() && replica.getAlive()) {
        return tablets.computeIfAbsent(replica.getEndpoint(), Example::connect);
      }
    }
    throw new IllegalStateException("nobody leads partition " + pid);
  }

  /** Returns whether the request must be retried, possibly on another leader. */
  boolean shouldRetry(Common.Status status) throws InterruptedException {
    switch (status.getCode()) {
      case 100: // The tablet does not know the new table yet.
      case 103:
      case 170:
      case 171:
      case 173:
      case 174:
      case 178:
      case 192: // The partition has split.
        Thread.sleep(50);
        refresh();
        return true;
      default:
        check(status);
        return false;
    }
  }

  static void check(Common.Status status) {
    if (status.getCode() != 0) {
      throw new IllegalStateException(status.getCode() + ": " + status.getMsg());
    }
  }

  /** Returns the partition of a key, as specified in README.md. */
  static int partition(String key, Common.Table definition) {
    int count = definition.getPartitionNum();
    int modulus = definition.getInitialPartitionNum() == 0 ? count : definition.getInitialPartitionNum();
    while (modulus < count) {
      modulus *= 2;
    }

    long hash = murmur(key.getBytes(StandardCharsets.UTF_8), 0xe17a1465L);
    int pid = (int) Long.remainderUnsigned(Math.abs(hash), modulus);
    return pid < count ? pid : pid - modulus / 2;
  }

  static long murmur(byte[] key, long seed) {
    final long m = 0xc6a4a7935bd1e995L;
    long h = seed ^ (key.length * m);
    ByteBuffer words = ByteBuffer.wrap(key).order(ByteOrder.LITTLE_ENDIAN);
    while (words.remaining() >= 8) {
      long k = words.getLong() * m;
      k ^= k >>> 47;
      h = (h ^ (k * m)) * m;
    }
    if (words.hasRemaining()) {
      long last = 0;
      for (int at = 0; words.hasRemaining(); at += 8) {
        last |= (words.get() & 0xffL) << at;
      }
      h = (h ^ last) * m;
    }
    h ^= h >>> 47;
    h *= m;
    return h ^ (h >>> 47);
  }
}
