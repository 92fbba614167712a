<?php
// The service of `make bench NAME=services`. The file `fault` in the directory of an instance says how it is broken.

$directory = $_SERVER['INSTANCE_DIRECTORY'];
$params = json_decode(file_get_contents('php://input'), true);
$fault = file_get_contents("$directory/fault");
file_put_contents("$directory/calls", '.', FILE_APPEND);

if ($fault === 'flaps') {
    $fault = fmod(microtime(true), 0.5) < 0.25 ? '500' : '';
}
if ($fault === 'half') {
    $fault = random_int(0, 1) ? '500' : '';
}
$fault = $params['status'] ?? $fault;  // a bad input
if (is_numeric($fault)) {
    http_response_code((int) $fault);
    exit;
}
usleep($params['wait_ms'] * 1000 * ($fault === 'slow' ? 10 : 1));
header('Content-Type: application/json');
echo 1;
