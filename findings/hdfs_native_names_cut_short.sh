#!/usr/bin/env bash
# The fsspec file system of hdfs-native reads and deletes the wrong file if a name contains #, ? or ;.
# HDFS allows those characters, and `ls` returns such names. Every other method parses its path as a URL and drops the
# rest, so `cat` of report#2 silently returns the file report, and `rm` deletes that one. Installing the package replaces
# fsspec's own hdfs:// implementation. Workaround: use its Client, or override _strip_protocol.
# Observed with the versions below, on Python 3.11, Java 17 and Linux. Requires PyPI, Maven Central and a JDK.
# The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages hdfs-native==0.14.7 fsspec==2026.9.0
cat > pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>x</groupId><artifactId>x</artifactId><version>1</version>
  <dependencies><dependency>
    <groupId>org.apache.hadoop</groupId><artifactId>hadoop-client-minicluster</artifactId><version>3.5.0</version>
  </dependency></dependencies>
</project>
XML
mvn -B -q dependency:copy-dependencies -DoutputDirectory=jars
cat > Hdfs.java <<'JAVA'
public class Hdfs {
    public static void main(String[] arguments) throws Exception {
        var settings = new org.apache.hadoop.hdfs.HdfsConfiguration();
        var cluster = new org.apache.hadoop.hdfs.MiniDFSCluster.Builder(settings, new java.io.File("data")).build();
        System.out.println("port " + cluster.getNameNodePort());
        System.in.read();
        Runtime.getRuntime().halt(0);
    }
}
JAVA
PYTHONPATH=packages python3 - <<'PYTHON'
import subprocess

import fsspec

command = ["java", "-XX:TieredStopAtLevel=1", "-cp", "jars/*", "Hdfs.java"]
with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
    port = next(int(line.split()[1]) for line in server.stdout if line.startswith("port "))
    hdfs = fsspec.filesystem("hdfs", host="127.0.0.1", port=port)
    names = ["/report", "/report#2", "/report;2", "/report?2"]
    for name in names:
        with hdfs.client.create(name) as file:
            file.write(name.encode())
    contents = {name: hdfs.cat_file(name).decode() for name in hdfs.ls("/", detail=False)}
    hdfs.rm("/report#2")
    left = hdfs.ls("/", detail=False)
print("cat:", contents)
print("after rm /report#2:", left)
assert contents == dict.fromkeys(names, "/report") and left == names[1:]
PYTHON
