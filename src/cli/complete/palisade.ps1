# Completes palisade in PowerShell 7.3 or later. The program lists the candidates; without any, PowerShell completes file names.
Register-ArgumentCompleter -Native -CommandName palisade -ScriptBlock {
    param($word, $command, $cursor)
    $before = $command.CommandElements | Select-Object -Skip 1 | Where-Object { $_.Extent.EndOffset -lt $cursor }
    $words = @($before | ForEach-Object { $_.Extent.Text }) + "$word"
    palisade completion powershell '--' @words 2>$null | ForEach-Object {
        $value, $about = $_.Split("`t")
        [System.Management.Automation.CompletionResult]::new($value, $value, 'ParameterValue', "$value $about")
    }
}
