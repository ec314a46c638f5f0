#!/usr/bin/env bash
# WebHDFS answers a read with 403 Forbidden although the NameNode has finished restarting and has left safe mode.
# The DataNode keeps an idle connection to the NameNode for ten seconds, and does not repeat a call that finds it closed.
# The body names an EOFException, and the next read succeeds. A client that retries only 5xx gives up.
# Workaround: retry that exception, or set ipc.client.connection.maxidletime to 0.
# Observed with Hadoop 3.5.0, on Java 17 and Linux. Requires Maven Central and a JDK. Output:
#   before the restart: 200 text
#   after it: 403 EOFException
#   again: 200 text
# The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
cat > pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>x</groupId><artifactId>x</artifactId><version>1</version>
  <dependencies><dependency>
    <groupId>org.apache.hadoop</groupId><artifactId>hadoop-client-minicluster</artifactId><version>3.5.0</version>
  </dependency></dependencies>
</project>
XML
mvn -B -q dependency:copy-dependencies -DoutputDirectory=jars
cat > Restart.java <<'JAVA'
import java.net.*;
import java.net.http.*;
import org.apache.hadoop.hdfs.*;

public class Restart {
    static String read(MiniDFSCluster cluster) throws Exception {
        int port = cluster.getNameNode().getHttpAddress().getPort();
        var request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + "/webhdfs/v1/file?op=OPEN")).build();
        var client = HttpClient.newBuilder().followRedirects(HttpClient.Redirect.ALWAYS).build();
        var response = client.send(request, HttpResponse.BodyHandlers.ofString());
        return response.statusCode() + " " + response.body().replaceAll(".*\"exception\":\"(\\w+)\".*", "$1");
    }

    public static void main(String[] arguments) throws Exception {
        var settings = new HdfsConfiguration();
        settings.set("dfs.heartbeat.interval", "1"); // So that the restart takes less than ten seconds.
        var cluster = new MiniDFSCluster.Builder(settings, new java.io.File("data")).build();
        try {
            try (var file = cluster.getFileSystem().create(new org.apache.hadoop.fs.Path("/file"))) {
                file.writeBytes("text");
            }
            System.out.println("before the restart: " + read(cluster));
            cluster.restartNameNode(0, true); // Waits for the end of safe mode.
            System.out.println("after it: " + read(cluster));
            System.out.println("again: " + read(cluster));
        } finally {
            Runtime.getRuntime().halt(0);
        }
    }
}
JAVA
java -XX:TieredStopAtLevel=1 -cp 'jars/*' Restart.java 2>errors | tee output
diff - output <<'TEXT'
before the restart: 200 text
after it: 403 EOFException
again: 200 text
TEXT
