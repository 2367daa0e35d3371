import java.sql.DriverManager;
import java.sql.SQLException;

/** Writer DSN STATEMENT: repeats the statement, and connects again after an error. */
public class Writer {
    public static void main(String[] arguments) throws InterruptedException {
        for (;; Thread.sleep(100)) {
            try (var session = DriverManager.getConnection(arguments[0], System.getenv("PGUSER"), System.getenv("PGPASSWORD"))) {
                for (var statement = session.createStatement();; Thread.sleep(100)) {
                    statement.execute(arguments[1]);
                }
            } catch (SQLException error) {
                System.out.println(error);
            }
        }
    }
}
