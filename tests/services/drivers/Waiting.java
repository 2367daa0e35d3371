import com.zaxxer.hikari.HikariDataSource;
import java.util.Arrays;
import java.util.Map;
import org.postgresql.PGConnection;

/** Waiting HOST PORT STATE...: what waiting.py does, with JDBC in HikariCP. */
public class Waiting {
    static final Map<String, String> STATEMENTS = Map.of(
            "idle", "SELECT 1", "login", "SELECT 1", "commit", "INSERT INTO orders VALUES (1)",
            "query", "SELECT pg_sleep(3600)", "listen", "LISTEN orders");

    public static void main(String[] arguments) {
        for (var state : Arrays.copyOfRange(arguments, 2, arguments.length)) {
            var pool = new HikariDataSource();
            pool.setJdbcUrl("jdbc:postgresql://%s:%s/postgres".formatted(arguments[0], arguments[1]));
            pool.setUsername(System.getenv("PGUSER"));
            pool.setPassword(System.getenv("PGPASSWORD"));
            // Ten for each client would be more than the server has.
            pool.setMaximumPoolSize(1);
            new Thread(() -> repeat(pool, state)).start();
        }
    }

    static void repeat(HikariDataSource pool, String state) {
        for (;; java.util.concurrent.locks.LockSupport.parkNanos(state.equals("idle") ? 3_000_000_000L : 100_000_000L)) {
            tell(state, "begin", "");
            try (var session = pool.getConnection()) {
                // From the fifth time on, the driver prepares it on the server.
                try (var statement = session.prepareStatement(STATEMENTS.get(state))) {
                    statement.execute();
                }
                if (state.equals("listen")) {
                    session.unwrap(PGConnection.class).getNotifications(0);
                } else if (state.equals("login")) {
                    pool.getHikariPoolMXBean().softEvictConnections();
                }
                tell(state, "ok", "");
            } catch (Exception error) {
                tell(state, "error", error.toString().replace('\n', ' '));
            }
        }
    }

    static void tell(String state, String what, String why) {
        System.out.print("hikari %s %s %.3f %s\n".formatted(state, what, System.currentTimeMillis() / 1e3, why));
    }
}
