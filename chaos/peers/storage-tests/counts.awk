# Prints the counts of the output of `go test -v`, and fails unless that output shows a complete success. `run` sets
# `packages`, `needs_journal` and `flags`.

/^=== (RUN|CONT|NAME) / { test = $3; sub(/\/.*/, "", test) }
/^--- (PASS|FAIL|SKIP): / { tests[$2]++ }
/^ +--- (PASS|FAIL|SKIP): / { subtests[$2]++ }
/^ *--- (FAIL|SKIP): / { print $2, $3 }

/^server started: / {
    servers++
    if ($3 == "journal=true") journals++
    if (!seen[package, test]++) tests_with_server++
}

# Only this line shows that a package was built and ran to its end, without a panic or a timeout.
/^ok +\t/ { passed_packages++ }
/^(ok +|FAIL)\t/ { package++ }

END {
    printf "\npackages passed:        %d of %d\n", passed_packages, packages
    printf "passed:                 %d tests, %d subtests\n", tests["PASS:"], subtests["PASS:"]
    printf "failed:                 %d tests, %d subtests\n", tests["FAIL:"], subtests["FAIL:"]
    printf "skipped by Kubernetes:  %d tests, %d subtests\n", tests["SKIP:"], subtests["SKIP:"]
    printf "omitted:                %s\n", (flags == "" ? "none" : "any that these flags leave out: " flags)
    printf "servers started:        %d by %d tests, %d with a journal\n", servers, tests_with_server, journals

    if (servers == 0) problem = "no test started a server"
    else if (needs_journal && journals != servers) problem = "a server ran without a journal"
    else if (passed_packages != packages) problem = "a package failed"
    if (problem) print "FAILED: " problem
    exit problem != ""
}
