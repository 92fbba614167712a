<?php
// The job of service.php for Gearman: `gearman.php work PORT FILE` or `gearman.php submit PORT`.
// Only background jobs are stored, and those return no result. So a worker appends a byte to FILE after each job.

[, $role, $port] = $argv;

if ($role === 'work') {
    $worker = new GearmanWorker();
    $worker->addServer('127.0.0.1', (int) $port);
    $worker->addFunction('work', function (GearmanJob $job) use ($argv): void {
        usleep(json_decode($job->workload(), true)['wait_ms'] * 1000);
        file_put_contents($argv[3], '.', FILE_APPEND);
    });
    while ($worker->work()) {
    }
    exit(1);
}

$client = new GearmanClient();
$client->addServer('127.0.0.1', (int) $port);
foreach (json_decode(stream_get_contents(STDIN), true) as $params) {
    $client->addTaskBackground('work', json_encode($params));
}
exit($client->runTasks() ? 0 : 1);
