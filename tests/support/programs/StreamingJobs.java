import java.nio.charset.StandardCharsets;

import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.LocalFileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.fs.RawLocalFileSystem;
import org.apache.hadoop.fs.permission.FsPermission;
import org.apache.hadoop.streaming.StreamJob;
import org.apache.hadoop.util.ToolRunner;

/** Runs the Streaming command lines on stdin with the local runner. NUL ends a word, and a second one a line. */
public class StreamingJobs {
    /** Without its native library, Hadoop would start chmod for every file. Directories must still be private. */
    public static class QuickFileSystem extends LocalFileSystem {
        public QuickFileSystem() {
            super(new RawLocalFileSystem() {
                @Override
                public void setPermission(Path path, FsPermission permission) throws java.io.IOException {
                    java.nio.file.Files.setPosixFilePermissions(
                        pathToFile(path).toPath(), java.nio.file.attribute.PosixFilePermissions.fromString("rwx------"));
                }
            });
        }
    }

    public static void main(String[] arguments) throws Exception {
        for (String line : new String(System.in.readAllBytes(), StandardCharsets.UTF_8).split("\0\0")) {
            Configuration configuration = new Configuration();
            configuration.set("hadoop.tmp.dir", arguments[0]);
            configuration.set("mapreduce.jobtracker.staging.root.dir", arguments[0] + "/staging");
            configuration.set("fs.file.impl", QuickFileSystem.class.getName());
            configuration.setInt("mapreduce.client.completion.pollinterval", 10);
            configuration.setInt("mapreduce.client.progressmonitor.pollinterval", 10);
            configuration.setInt("mapreduce.task.io.sort.mb", 4);
            int status;
            try {
                status = ToolRunner.run(configuration, new StreamJob(), line.split("\0"));
            } catch (Exception error) {
                error.printStackTrace();
                status = -1;
            }
            System.out.println("status " + status);
        }
        System.exit(0);
    }
}
