package stela;

import java.io.IOException;
import java.io.InputStream;
import java.net.URI;
import java.net.URISyntaxException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.Objects;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** The settings of a client: see {@link Client#builder}. */
public final class ClientBuilder {
    private final String servers;
    private Duration timeout = Duration.ofSeconds(30);
    private Duration attemptTimeout = Duration.ofSeconds(3);
    private String authorization;
    private SSLContext tls;

    ClientBuilder(String servers) {
        this.servers = Objects.requireNonNull(servers, "servers");
    }

    /** How long a request is repeated; the default is 30 s. */
    public ClientBuilder timeout(Duration limit) {
        timeout = checked(limit);
        return this;
    }

    /** How long a read or a put waits before it tries the next server; the default is 3 s. It doubles each time. */
    public ClientBuilder attemptTimeout(Duration limit) {
        attemptTimeout = checked(limit);
        return this;
    }

    /** Logs in with a password. */
    public ClientBuilder login(String user, String password) {
        String both = Objects.requireNonNull(user, "user") + ":" + Objects.requireNonNull(password, "password");
        authorization = "Basic " + Base64.getEncoder().encodeToString(both.getBytes(StandardCharsets.UTF_8));
        return this;
    }

    /** Logs in with a token. White space around it is ignored. */
    public ClientBuilder token(String token) {
        // The error of the JDK would show the token.
        if (!token.strip().matches("[!-~]+")) {
            throw new IllegalArgumentException("a token is the one word that 'stela user token' prints");
        }
        authorization = "Bearer " + token.strip();
        return this;
    }

    /** Uses TLS, and trusts only the authorities in this PEM file. */
    public ClientBuilder tlsCa(Path file) {
        try (InputStream pem = Files.newInputStream(file)) {
            KeyStore authorities = KeyStore.getInstance(KeyStore.getDefaultType());
            authorities.load(null, null);
            for (Certificate authority : CertificateFactory.getInstance("X.509").generateCertificates(pem)) {
                authorities.setCertificateEntry("authority" + authorities.size(), authority);
            }
            if (authorities.size() == 0) {
                throw new GeneralSecurityException("it has no certificate");
            }
            TrustManagerFactory trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
            trust.init(authorities);
            SSLContext context = SSLContext.getInstance("TLS");
            context.init(null, trust.getTrustManagers(), null);
            return tls(context);
        } catch (IOException | GeneralSecurityException e) {
            throw new IllegalArgumentException("cannot use " + file + " (" + e + "): give the cluster's ca.pem", e);
        }
    }

    /** Uses TLS with this context, which may have the certificate of a user. */
    public ClientBuilder tls(SSLContext context) {
        tls = Objects.requireNonNull(context, "context");
        return this;
    }

    /** Returns the client once a server has answered and accepted the login. */
    public Client connect() {
        List<URI> addresses = Arrays.stream(servers.split(",", -1)).map(this::address).distinct().toList();
        Servers cluster = new Servers(addresses, new Http(tls, authorization), timeout, attemptTimeout);
        Client client = new Client(cluster, new Background(timeout));
        try {
            client.databases();
        } catch (RuntimeException e) {
            client.close();
            throw e;
        }
        return client;
    }

    private URI address(String given) {
        String server = given.strip();
        String cure = "'" + server + "' is not a server: give host:port, or several with commas between them";
        try {
            URI address = new URI((tls == null ? "http://" : "https://") + server).parseServerAuthority();
            int port = address.getPort();
            if (port < 1 || port > 65_535 || !server.equals(address.getHost() + ":" + port)) {
                throw new IllegalArgumentException(cure);
            }
            return address;
        } catch (URISyntaxException e) {
            throw new IllegalArgumentException(cure + " (" + e.getReason() + ")", e);
        }
    }

    private static Duration checked(Duration limit) {
        if (limit.isNegative() || limit.isZero() || limit.toDays() > 365) {
            throw new IllegalArgumentException("a timeout is positive and at most a year, not " + limit);
        }
        return limit;
    }
}
