#!/usr/bin/awk -f
# The mapper of a Hadoop Streaming job: prints the status and the size of each response in an access log.
# total.sh has the command that runs it.
NF < 10 { print "reporter:counter:log,malformed lines,1" > "/dev/stderr"; next }
{ print $9 "\t" ($10 == "-" ? 0 : $10) }
