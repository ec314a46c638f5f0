import java.io.IOException;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.io.IntWritable;
import org.apache.hadoop.io.Text;
import org.apache.hadoop.mapreduce.Job;
import org.apache.hadoop.mapreduce.Reducer;
import org.apache.hadoop.mapreduce.lib.input.FileInputFormat;
import org.apache.hadoop.mapreduce.lib.input.KeyValueTextInputFormat;
import org.apache.hadoop.mapreduce.lib.map.TokenCounterMapper;
import org.apache.hadoop.mapreduce.lib.output.FileOutputFormat;
import org.apache.hadoop.mapreduce.lib.partition.InputSampler;
import org.apache.hadoop.mapreduce.lib.partition.TotalOrderPartitioner;
import org.apache.hadoop.mapreduce.lib.reduce.IntSumReducer;
import org.apache.hadoop.util.GenericOptionsParser;

/** Hadoop's sides. Usage: HadoopJobs [-DNAME=VALUE ...] wordcount|sort INPUT OUTPUT */
public class HadoopJobs {
  static void countWords(Job job) {
    job.setMapperClass(TokenCounterMapper.class);
    job.setCombinerClass(IntSumReducer.class);
    job.setReducerClass(IntSumReducer.class);
    job.setOutputValueClass(IntWritable.class);
  }

  public static class KeyReducer extends Reducer<Text, Text, Text, Text> {
    @Override
    protected void reduce(Text line, Iterable<Text> copies, Context context) throws IOException, InterruptedException {
      for (Text copy : copies) {
        context.write(line, null);
      }
    }
  }

  /** A line without a tab is a key with an empty value, so the shuffle does all the work. */
  static void sortLines(Job job) throws Exception {
    job.setInputFormatClass(KeyValueTextInputFormat.class);
    job.setOutputValueClass(Text.class);
    job.setReducerClass(KeyReducer.class);
    job.setPartitionerClass(TotalOrderPartitioner.class);
    TotalOrderPartitioner.setPartitionFile(job.getConfiguration(), new Path("partitions"));
    InputSampler.writePartitionFile(job, new InputSampler.SplitSampler<Text, Text>(10_000));
  }

  public static void main(String[] words) throws Exception {
    GenericOptionsParser parser = new GenericOptionsParser(words);
    String[] arguments = parser.getRemainingArgs();
    Job job = Job.getInstance(parser.getConfiguration());
    job.setOutputKeyClass(Text.class);
    FileInputFormat.addInputPath(job, new Path(arguments[1]));
    FileOutputFormat.setOutputPath(job, new Path(arguments[2]));
    if (arguments[0].equals("sort")) {
      sortLines(job);
    } else {
      countWords(job);
    }
    System.exit(job.waitForCompletion(false) ? 0 : 1);
  }
}
