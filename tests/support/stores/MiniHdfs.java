import java.io.BufferedReader;
import java.io.File;
import java.io.InputStreamReader;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.hdfs.HdfsConfiguration;
import org.apache.hadoop.hdfs.MiniDFSCluster;

/** A NameNode and two DataNodes. Obeys the lines "stop" and "start" for the NameNode, and exits with its input. */
public class MiniHdfs {
    public static void main(String[] arguments) throws Exception {
        Configuration settings = new HdfsConfiguration();
        settings.set("dfs.blocksize", "65536");
        settings.set("dfs.namenode.fs-limits.min-block-size", "0");
        settings.set("dfs.heartbeat.interval", "1");
        // By default, an idle NameNode looks for deleted blocks a hundred times a second.
        settings.set("dfs.namenode.block.deletion.unlock.interval.ms", "1000");
        settings.set("ipc.client.connect.retry.interval", "100");
        // An idle connection outlives a restart of the NameNode, and would fail a later test's read through WebHDFS.
        settings.set("ipc.client.connection.maxidletime", "0");
        MiniDFSCluster cluster = new MiniDFSCluster.Builder(settings, new File(arguments[0])).numDataNodes(2).build();
        System.out.println("ready " + cluster.getNameNodePort() + " " + cluster.getNameNode().getHttpAddress().getPort());
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; System.out.println("ready")) {
            if (line.equals("stop")) {
                cluster.shutdownNameNode(0);
            } else {
                cluster.restartNameNode(0, false);
            }
        }
        Runtime.getRuntime().halt(0);
    }
}
