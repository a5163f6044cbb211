package stela;

import java.net.http.HttpRequest;
import java.nio.ByteBuffer;
import java.util.concurrent.Flow;

/** The request body of one attempt. If it is withdrawn before sending starts, the write cannot be applied. */
final class RequestBody implements HttpRequest.BodyPublisher {
    private final byte[] bytes;
    private boolean taken;
    private boolean withdrawn;

    RequestBody(byte[] bytes) {
        this.bytes = bytes;
    }

    /** Prevents sending from starting. Returns whether the server is certain never to receive the complete request. */
    synchronized boolean withdraw() {
        withdrawn = true;
        return !taken && bytes.length > 0;
    }

    private synchronized byte[] take() {
        taken |= !withdrawn;
        return withdrawn ? new byte[0] : bytes;
    }

    @Override
    public long contentLength() {
        return bytes.length;
    }

    @Override
    public void subscribe(Flow.Subscriber<? super ByteBuffer> subscriber) {
        HttpRequest.BodyPublishers.ofByteArray(take()).subscribe(subscriber);
    }
}
