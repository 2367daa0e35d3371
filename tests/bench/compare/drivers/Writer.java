import com.zaxxer.hikari.HikariDataSource;
import java.sql.SQLException;

/** Writer URL: writes a row every 20 ms, and prints the time in ms and the outcome of each attempt. */
public class Writer {
    public static void main(String[] arguments) throws InterruptedException {
        var pool = new HikariDataSource();
        pool.setJdbcUrl(arguments[0]);
        pool.setMaximumPoolSize(4);
        pool.setValidationTimeout(Long.getLong("validationTimeout", pool.getValidationTimeout()));
        while (true) {
            var outcome = "row";
            try (var session = pool.getConnection(); var statement = session.createStatement()) {
                statement.execute("INSERT INTO noticed VALUES (1)");
            } catch (SQLException refused) {
                outcome = "error";
            }
            System.out.println(System.currentTimeMillis() + " " + outcome);
            Thread.sleep(20);
        }
    }
}
