import java.sql.DriverManager;
import java.sql.SQLException;

/** PlainWriter URL: does what Writer does, without a pool. It connects again after each error. */
public class PlainWriter {
    public static void main(String[] arguments) throws InterruptedException {
        while (true) {
            try (var session = DriverManager.getConnection(arguments[0]); var statement = session.createStatement()) {
                while (true) {
                    statement.execute("INSERT INTO noticed VALUES (1)");
                    report("row");
                }
            } catch (SQLException refused) {
                report("error");
            }
        }
    }

    static void report(String outcome) throws InterruptedException {
        System.out.println(System.currentTimeMillis() + " " + outcome);
        Thread.sleep(20);
    }
}
