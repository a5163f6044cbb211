package stela;

import java.net.http.HttpRequest;
import java.nio.ByteBuffer;
import java.util.concurrent.Flow;

/** The body of one attempt. If it is withdrawn before it was taken for sending, the write cannot be applied. */
final class Body implements HttpRequest.BodyPublisher {
    private final byte[] bytes;
    private boolean taken;
    private boolean withdrawn;

    Body(byte[] bytes) {
        this.bytes = bytes;
    }

    /** Returns whether the request is certain never to arrive whole. */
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
