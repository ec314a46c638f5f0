import java.net.InetSocketAddress;
import java.util.Map;
import org.apache.hadoop.conf.Configuration;
import org.apache.iceberg.jdbc.JdbcCatalog;
import org.apache.iceberg.rest.RESTCatalogAdapter;
import org.apache.iceberg.rest.RESTCatalogServlet;
import org.eclipse.jetty.ee10.servlet.ServletContextHandler;
import org.eclipse.jetty.ee10.servlet.ServletHolder;
import org.eclipse.jetty.server.Server;
import org.eclipse.jetty.server.ServerConnector;

/** Iceberg's REST server for the catalog "default" at a JDBC URI, with a warehouse directory. Exits with its input. */
public class RestCatalog {
    public static void main(String[] arguments) throws Exception {
        Configuration settings = new Configuration();
        settings.set("fs.file.impl", "org.apache.hadoop.fs.RawLocalFileSystem"); // It writes no checksum files.
        JdbcCatalog catalog = new JdbcCatalog();
        catalog.setConf(settings);
        catalog.initialize("default", Map.of("uri", arguments[0], "warehouse", arguments[1]));
        ServletContextHandler context = new ServletContextHandler();
        context.addServlet(new ServletHolder(new RESTCatalogServlet(new RESTCatalogAdapter(catalog))), "/*");
        Server server = new Server(new InetSocketAddress("127.0.0.1", 0));
        server.setHandler(context);
        server.start();
        System.out.println(((ServerConnector) server.getConnectors()[0]).getLocalPort());
        System.in.read();
        Runtime.getRuntime().halt(0);
    }
}
