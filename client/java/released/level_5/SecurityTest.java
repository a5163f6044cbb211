import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Base64;
import java.util.List;
import java.util.function.Supplier;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;
import stela.Client;
import stela.ClientBuilder;
import stela.NotStoredException;
import stela.StelaException;

/** A cluster that requires authentication and TLS. */
final class SecurityTest {
    private static final String PASSWORD = "correct: hörse battery";

    public void authenticationAndTls() throws Exception {
        Cluster cluster = new Cluster();
        cluster.stela("", "cert authority");
        cluster.stela("", "cert server node --host " + cluster.host);
        cluster.stela("", "cert user ann");
        cluster.startAll(1, "--tls_cert=node.pem", "--tls_key=node-key.pem", "--tls_ca=ca.pem");
        String connection = " --tls_ca ca.pem --nameservers " + cluster.nameserver;
        cluster.stela(PASSWORD + "\n", "user add root --role admin" + connection);
        cluster.stela("", "user add ann --role shop=reader --no-password" + connection);
        cluster.stela(PASSWORD + "\n", "user add bob --role shop=operator" + connection);
        String token = cluster.stela("", "user token ann test" + connection).lines()
                .filter(line -> line.matches("\\S+")).findFirst().orElseThrow();
        Check.eventually("authentication is on",
                () -> cluster.tryStela("", "access on --tls" + connection).status() == 0);

        Path ca = cluster.dir.resolve("ca.pem");
        Supplier<ClientBuilder> tls = () -> Client.builder(cluster.nameserver).timeout(Check.DEADLINE).tlsCa(ca);
        Check.eventually("a login is required", () -> isDenied(tls.get()));
        Client root = tls.get().login("root", PASSWORD).connect();
        root.createDatabase("shop");
        Reading row = Reading.of("a", 1);
        tls.get().login("bob", PASSWORD).connect().createTable(Reading.table("t").inDatabase("shop")).put(row);
        for (var reader : List.of(tls.get().token(token + "\n"), tls.get().tls(withCertificate(cluster.dir)))) {
            var table = reader.connect().table("shop", "t", Reading.class);
            Check.equal(188, Check.fails(NotStoredException.class, "ann", () -> table.put(row)).code());
            Check.equal(List.of(row), table.key("a").list());
        }
        Check.equal(true, isDenied(tls.get().login("root", "wrong")));
        Check.fails(StelaException.class, "encrypted", () -> Client.builder(cluster.nameserver).token(token).connect());
        Files.createDirectory(cluster.dir.resolve("other"));
        cluster.stela("", "cert authority --dir other");
        Check.fails(StelaException.class, "tlsCa",
                () -> tls.get().tlsCa(cluster.dir.resolve("other/ca.pem")).connect());
        Check.invalid("ca.pem", () -> tls.get().tlsCa(cluster.dir.resolve("missing")));
        cluster.kill(cluster.tablets.get(0));
        cluster.kill(cluster.nameserver);
    }

    private static boolean isDenied(ClientBuilder builder) {
        try {
            builder.connect().close();
            return false;
        } catch (StelaException e) {
            if (e.code() != 188) {
                throw e;
            }
            return true;
        }
    }

    private static SSLContext withCertificate(Path dir) throws Exception {
        String pem = Files.readString(dir.resolve("ann-key.pem")).replaceAll("-----.*-----", "");
        var key = KeyFactory.getInstance("EC")
                .generatePrivate(new PKCS8EncodedKeySpec(Base64.getMimeDecoder().decode(pem)));
        KeyStore store = KeyStore.getInstance("PKCS12");
        store.load(null, null);
        store.setKeyEntry("ann", key, new char[0], new Certificate[] {certificate(dir.resolve("ann.pem"))});
        store.setCertificateEntry("ca", certificate(dir.resolve("ca.pem")));
        var keys = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
        keys.init(store, new char[0]);
        var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(store);
        SSLContext context = SSLContext.getInstance("TLS");
        context.init(keys.getKeyManagers(), trust.getTrustManagers(), null);
        return context;
    }

    private static Certificate certificate(Path file) throws Exception {
        try (InputStream pem = Files.newInputStream(file)) {
            return CertificateFactory.getInstance("X.509").generateCertificate(pem);
        }
    }
}
